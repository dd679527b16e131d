"""Acquisition, renewal and release of leases, by Postgres or by a gateway."""
