async def causes(client, kind, path="/v1/causes", **options):
    client.node.forget_causes()
    return [cause for cause in (await client("GET", path, **options)).json["causes"] if cause["type"] == kind]
