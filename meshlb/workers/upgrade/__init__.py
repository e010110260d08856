"""Old processes that keep connections after an upgrade, and their protocol with the new one."""
