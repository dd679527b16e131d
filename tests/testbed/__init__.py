"""The servers of tools/demo, and of all tests and benchmarks in Python. A module uses only those above it.

servers      single servers, and the members of a lock service
checks       queries, and waiting for a condition
network      TCP relays that count round trips, and fail on command
production   the setup of docs/operations/production.md on one machine
cluster      the same with the redundancy of its section "Several machines"
patroni      the same with Patroni in charge of Postgres
command      the program clients/servers.py
"""
