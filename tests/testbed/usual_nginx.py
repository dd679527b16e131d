"""An nginx with the usual `proxy_pass` below a path, which merges slashes and decodes `%2F`."""

from .servers import Servers, accepts_connections, program


def start_usual_nginx(servers: Servers, gateway: str) -> str:
    """Returns the URL at which nginx serves the gateway."""
    port = servers.free_port()
    file = servers.folder / f"nginx-{port}.conf"
    kinds = ("client_body", "proxy", "fastcgi", "scgi", "uwsgi")
    file.write_text(f"""
        daemon off; pid {file}.pid; error_log stderr; events {{}}
        http {{
            access_log off;
            {" ".join(f"{kind}_temp_path {file}.temp;" for kind in kinds)}
            server {{ listen 127.0.0.1:{port}; location /locks/ {{ proxy_pass {gateway}/; }} }}
        }}
    """)
    servers.start(f"nginx-{port}", [program("nginx"), "-c", str(file)], lambda: accepts_connections(port))
    return f"http://127.0.0.1:{port}/locks"
