from tests.client.conftest import _forget_advice, client, node, unhurried
