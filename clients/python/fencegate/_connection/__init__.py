"""The client's own connections to Postgres and to gateways."""
