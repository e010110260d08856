"""A member's stick table: how its entries (pins) are agreed on, replicated and repaired."""
