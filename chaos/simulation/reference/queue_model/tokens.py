"""Reference model of the commands that create and revoke API tokens.

The state machine implements this in `queues/features/tokens.py`.
"""

import msgspec

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY
from raftq.queues import commands, replies
from raftq.queues.features import tokens
from raftq.queues.replies import Refused, Reply
from raftq.replication.state_machine import Meta


def apply_to_token(model: ModelState, meta: Meta, command: commands.CreateToken | commands.RevokeToken) -> Reply:
    existing = model.tokens.get(command.id)
    if isinstance(command, commands.RevokeToken):
        if existing is None:
            return Refused("unknown_token")
        del model.tokens[command.id]
        return replies.TokenRevoked(command.id)
    later_scopes = {"read": 4, "cancel": 15, "backup": 16}
    needed = [later_scopes[grant.scope] for grant in command.grants if grant.scope in later_scopes]
    if model.version < max(needed, default=command.since):
        return TOO_EARLY
    is_repeat = existing is not None and msgspec.structs.replace(existing[0], first=command.first) == command
    if is_repeat or (command.first and command.id in model.first_tokens):
        return replies.TokenCreated(command.id, created=False)
    if existing is not None:
        return Refused("conflict")
    if command.expires_ms is not None and command.expires_ms <= meta.wall_ms:
        return INVALID
    full = len(model.tokens) >= tokens.TOKENS_MAX
    is_exempt = command.first and model.version >= 14
    if not is_exempt and (full or (command.first and len(model.first_tokens) >= tokens.FIRST_TOKENS_MAX)):
        return Refused("conflict")
    model.first_tokens |= {command.id} if command.first else set()
    model.tokens[command.id] = command, meta.wall_ms, meta.index
    return replies.TokenCreated(command.id)
