import socket


def answered(connection: socket.socket) -> tuple[int, bytes]:
    """Return status and body of the answer."""
    connection.settimeout(60)
    data = b""
    with connection:
        while part := connection.recv(65536):
            data += part
    head, _, body = data.partition(b"\r\n\r\n")
    return int(head.split(b" ")[1]), body
