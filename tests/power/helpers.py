OLD = [(b"old%03d" % number, bytes(100)) for number in range(200)]
NEW = [(b"new%03d" % number, bytes(200)) for number in range(200)]
