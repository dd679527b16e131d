"""A lease, its tokens and errors, and which code holds it. This room knows no other."""
