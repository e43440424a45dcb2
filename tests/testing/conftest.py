from tests.client.conftest import _forget_warnings, client, node, unhurried
