"""The rules that turn facts into findings; `all_rules` lists them."""
