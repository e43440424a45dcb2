"""Control commands of the replication layer, which every state machine receives in `StateMachine.control`.

Their msgpack tags share one number space with the state machine's own commands: 10 to 12 and 113 to 116 are
reserved.
"""

from typing import Final

import msgspec

from raftq.common import encoding


class UnknownCommand(Exception):
    """The log contains a command that this version does not know. Upgrade this node; nothing was skipped or lost."""


class TakeDigest(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=10, gc=False):
    """Makes every node compute the digest (hash) of its tables at the log index of this command."""


class SetVersion(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=11, gc=False):
    """Switches the state machine to the rules of `version`, on all nodes. The version never decreases.

    A node that does not support the version exits with `UnknownCommand`, so propose this only when every member
    supports it.
    """

    version: int


class Incarnate(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=12, gc=False):
    """Starts a new epoch of the cluster, after a restore from backup or a forced recovery.

    All leased messages become ready. Earlier lease receipts and fencing tokens, including those of the replaced
    cluster, are never issued again.
    """


class Void(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=113, gc=False):
    """Ends a halt: no node applies the entry `index`, which raised an exception, or any later entry before this one.

    It is the first command of its entry, unless `index` is that entry itself, so that nothing is skipped. The state
    machine should quarantine `owner`.
    """

    index: int
    #: The result of `StateMachine.owner_of_failure`. None if the owner is unknown.
    owner: str | None
    #: The name of the exception's class.
    error: str
    #: Where the exception was raised. It contains no data of users.
    text: str
    #: The release of raftq in which the entry failed.
    release: str = ""


class Retry(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=114, gc=False):
    """Releases all nodes from their promise not to apply the entry `index`, so that they try it again.

    It is alone in its entry, and the state machine does not receive it.
    """

    index: int


#: The commands that `StateMachine.control` receives.
Control = TakeDigest | SetVersion | Incarnate | Void

#: The tags of the control commands. The tag is the second byte of an encoded command; the first is the msgpack array
#: header.
TAGS: Final = (10, 11, 12, 113, 114)

_decoder = msgspec.msgpack.Decoder(Control | Retry)

encode = encoding.as_msgpack


def decode(data: bytes | memoryview) -> Control | Retry:
    """Decode a command whose tag is in `TAGS`. Raises UnknownCommand."""
    try:
        command: Control | Retry = _decoder.decode(data)
    except msgspec.DecodeError as error:
        raise UnknownCommand(f"{UnknownCommand.__doc__} ({error})") from error
    return command
