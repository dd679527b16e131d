"""The requests for the tables and functions that a gateway serves. `_service/rows.py` sends them."""
