"""The client and its blocks. This room joins the services and the guard."""
