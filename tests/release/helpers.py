from tests.docs.blocks import ROOT

COMPOSE = (ROOT / "deploy" / "workers" / "compose.yml").read_text()
