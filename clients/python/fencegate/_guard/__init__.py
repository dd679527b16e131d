"""The guard on the connections of the application: its protocol, and a file for each driver."""
