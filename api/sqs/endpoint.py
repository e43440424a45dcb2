"""Handles a request to the SQS-compatible API, or to the part of SNS that delivers to queues: authenticates and decodes
it, calls the operation's handler, and encodes the response.

Every node serves this API. AWS clients send all operations to one path, and name the operation in a header, a form or
the query string.
"""

from collections.abc import Mapping
from functools import cache, partial
from typing import Final

import msgspec
from aiohttp import hdrs

from raftq.api.http import problems
from raftq.api.http.content_types import FORM
from raftq.api.http.problems import Problem
from raftq.api.http.responses import JSON, Response
from raftq.api.reference_cycles import drop_tracebacks
from raftq.api.request import auth, host_names, leader_retries
from raftq.api.request.audit import RouteActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import up_to_date_view
from raftq.api.request.routing import FETCH_SITE
from raftq.api.sqs import (
    aws_identifiers,
    json_parser,
    move_tasks,
    query_protocol,
    queue_operations,
    receiving,
    sdk_attempts,
    sending,
    shapes,
    signature,
)
from raftq.api.sqs.aws_identifiers import DEFAULT_REGION
from raftq.api.sqs.errors import SqsError, from_problem, missing, sns_code
from raftq.api.sqs.form_parser import Form
from raftq.api.sqs.operation import Operation
from raftq.api.sqs.request import TARGET_HEADER, SqsRequest
from raftq.api.sqs.sns import operations as sns
from raftq.api.sqs.sns.operations import SNS_OPERATIONS
from raftq.api.state.loop_throttle import Steps, run_in_steps
from raftq.queues.views.view import View
from raftq.replication.replica import NotLeader, ReplicaError

_TARGET_PREFIX: Final = "AmazonSQS."
_JSON: Final = "application/x-amz-json-1.0"
_XML: Final = "text/xml"
_SQS_XMLNS: Final = "http://queue.amazonaws.com/doc/2012-11-05/"
_SNS_XMLNS: Final = "http://sns.amazonaws.com/doc/2010-03-31/"


OPERATIONS: Final = {
    "AddPermission": Operation(
        shapes.AddPermissionRequest, queue_operations.add_permission, RouteActivity("changed", "queue")
    ),
    "CancelMessageMoveTask": Operation(
        shapes.CancelMessageMoveTaskRequest,
        move_tasks.cancel_message_move_task,
        RouteActivity("redrive cancelled", "queue"),
    ),
    "ChangeMessageVisibility": Operation(shapes.ChangeMessageVisibilityRequest, receiving.change_message_visibility),
    "ChangeMessageVisibilityBatch": Operation(
        shapes.ChangeMessageVisibilityBatchRequest, receiving.change_message_visibility_batch
    ),
    "CreateQueue": Operation(
        shapes.CreateQueueRequest, queue_operations.create_queue, RouteActivity("created", "queue")
    ),
    "DeleteMessage": Operation(shapes.DeleteMessageRequest, receiving.delete_message),
    "DeleteMessageBatch": Operation(shapes.DeleteMessageBatchRequest, receiving.delete_message_batch),
    "DeleteQueue": Operation(
        shapes.DeleteQueueRequest, queue_operations.delete_queue, RouteActivity("deleted", "queue")
    ),
    "GetQueueAttributes": Operation(shapes.GetQueueAttributesRequest, queue_operations.get_queue_attributes),
    "GetQueueUrl": Operation(shapes.GetQueueUrlRequest, queue_operations.get_queue_url),
    "ListDeadLetterSourceQueues": Operation(
        shapes.ListDeadLetterSourceQueuesRequest, queue_operations.list_dead_letter_source_queues
    ),
    "ListMessageMoveTasks": Operation(shapes.ListMessageMoveTasksRequest, move_tasks.list_message_move_tasks),
    "ListQueueTags": Operation(shapes.ListQueueTagsRequest, queue_operations.list_queue_tags),
    "ListQueues": Operation(shapes.ListQueuesRequest, queue_operations.list_queues),
    "PurgeQueue": Operation(shapes.PurgeQueueRequest, queue_operations.purge_queue, RouteActivity("purged", "queue")),
    "ReceiveMessage": Operation(shapes.ReceiveMessageRequest, receiving.receive_message),
    "RemovePermission": Operation(
        shapes.RemovePermissionRequest, queue_operations.remove_permission, RouteActivity("changed", "queue")
    ),
    "SendMessage": Operation(shapes.SendMessageRequest, sending.send_message),
    "SendMessageBatch": Operation(shapes.SendMessageBatchRequest, sending.send_message_batch),
    "SetQueueAttributes": Operation(
        shapes.SetQueueAttributesRequest, queue_operations.set_queue_attributes, RouteActivity("changed", "queue")
    ),
    "StartMessageMoveTask": Operation(
        shapes.StartMessageMoveTaskRequest,
        move_tasks.start_message_move_task,
        RouteActivity("redrive started", "queue"),
    ),
    "TagQueue": Operation(shapes.TagQueueRequest, queue_operations.tag_queue, RouteActivity("changed", "queue")),
    "UntagQueue": Operation(shapes.UntagQueueRequest, queue_operations.untag_queue, RouteActivity("changed", "queue")),
}
#: Operations that are not about an existing queue. AWS refuses them at a queue's URL.
_ACCOUNT_OPERATIONS: Final = ("CreateQueue", "ListQueues")
#: The operations on messages whose late attempt could undo a later call. A late deletion of a message changes nothing.
_REVOCABLE_PREFIXES: Final = ("Send", "Publish", "Receive", "ChangeMessageVisibility")


@cache
def _form_layout() -> query_protocol.Layout:
    """Return the fields of all operations, because a form may name its operation last."""
    layout: query_protocol.Layout = {}
    for operations, nested in ((OPERATIONS, False), (SNS_OPERATIONS, True)):
        for operation in operations.values():
            query_protocol.extend_layout(layout, operation.input_type, nested=nested)
    return layout


def new_form() -> Form:
    return Form(_form_layout(), [sns.VERSION])


class _Protocol:
    """An AWS wire protocol: decodes one request and encodes its response."""

    #: The operations that the protocol has.
    operations: Mapping[str, Operation] = OPERATIONS

    def __init__(self, ctx: RequestContext, operation: str) -> None:
        self.operation = operation
        self.request_id = aws_identifiers.new_request_id()
        self._headers = ctx.request.headers

    def respond(self, result: msgspec.Struct | None) -> Response:
        raise NotImplementedError

    def respond_error(self, error: SqsError) -> Response:
        raise NotImplementedError


class _JsonProtocol(_Protocol):
    def respond(self, result: msgspec.Struct | None) -> Response:
        body = b"" if result is None else msgspec.json.encode(result)
        return Response(body, 200, _JSON, [("x-amzn-RequestId", self.request_id)])

    def respond_error(self, error: SqsError) -> Response:
        # SDKs that send this header expect the statuses and codes of the query protocol. Other SDKs expect 400 for
        # every client error.
        knows_codes = self._headers.get("x-amzn-query-mode", "").lower() == "true"
        status = error.status if knows_codes or error.status >= 500 else 400
        fault = "Sender" if error.is_sender_fault else "Receiver"
        headers = [("x-amzn-RequestId", self.request_id), ("x-amzn-query-error", f"{error.code};{fault}")]
        body = {"__type": f"com.amazonaws.sqs#{error.name}", "message": error.message}
        return Response(msgspec.json.encode(body), status, _JSON, headers)


class _QueryProtocol(_Protocol):
    def __init__(self, ctx: RequestContext, form: Form) -> None:
        super().__init__(ctx, form.action or "")
        #: True if the client wants the query protocol's response as JSON instead of XML, as API gateways do.
        self._accepts_json = self._headers.get(hdrs.ACCEPT) == JSON
        self._form = form
        may_be_sns = sns.VERSION in form.versions or self.operation not in OPERATIONS
        self._is_sns = may_be_sns and self.operation in SNS_OPERATIONS
        self.operations = SNS_OPERATIONS if self._is_sns else OPERATIONS

    def decode(self, path: str) -> Steps[msgspec.Struct]:
        """Decode the form into the operation's input.

        `path` is the request's path: some clients name the queue only there.
        """
        tree = self._form.tree
        self._form.tree = {}  # the protocol lives until the response, the tree need not
        if path != "/" and not self._is_sns and not isinstance(tree.get("QueueUrl"), str):
            tree["QueueUrl"] = path
        return query_protocol.decode(tree, self.operations[self.operation].input_type, nested=self._is_sns)

    def respond(self, result: msgspec.Struct | None) -> Response:
        name = self.operation
        if self._accepts_json:
            payload = {} if result is None else {f"{name}Result": query_protocol.to_json(result)}
            response = {f"{name}Response": payload | {"ResponseMetadata": {"RequestId": self.request_id}}}
            return self._response(msgspec.json.encode(response), 200, JSON)
        fields = query_protocol.encode(result, nested=self._is_sns)
        inner = f"<{name}Result>{fields}</{name}Result>" if fields else f"<{name}Result/>"
        inner = "" if result is None else inner
        inner += f"<ResponseMetadata><RequestId>{self.request_id}</RequestId></ResponseMetadata>"
        return self._xml_response(f"{name}Response", inner, 200)

    def respond_error(self, error: SqsError) -> Response:
        fault = "Sender" if error.is_sender_fault else "Receiver"
        code = sns_code(error, self.operation) if self._is_sns else error.code
        message = error.message
        if error.name == "QueueDoesNotExist":
            message = f"{message.removesuffix('.')} for this wsdl version."
        if self._accepts_json:
            response = {"Error": {"Code": code, "Message": message, "Type": fault}, "RequestId": self.request_id}
            return self._response(msgspec.json.encode(response), error.status, JSON)
        inner = f"<Error><Type>{fault}</Type><Code>{code}</Code><Message>{query_protocol.escape_xml(message)}</Message>"
        detail = "" if self._is_sns else "<Detail/>"
        inner += f"{detail}</Error><RequestId>{self.request_id}</RequestId>"
        return self._xml_response("ErrorResponse", inner, error.status)

    def _xml_response(self, name: str, inner: str, status: int) -> Response:
        xmlns = _SNS_XMLNS if self._is_sns else _SQS_XMLNS
        text = f'<?xml version="1.0"?><{name} xmlns="{xmlns}">{inner}</{name}>'
        return self._response(text.encode(), status, _XML)

    def _response(self, body: bytes, status: int, content_type: str) -> Response:
        return Response(body, status, content_type, [("x-amzn-RequestId", self.request_id)])


async def handle(ctx: RequestContext) -> Response:
    """Handle a request from an AWS client, as recognised by `route.is_aws_request`."""
    headers = ctx.request.headers
    is_get = ctx.request.method == "GET"
    has_target = TARGET_HEADER in headers
    target = headers.get(TARGET_HEADER, "").removeprefix(_TARGET_PREFIX)
    is_query = is_get or not has_target or headers.get(hdrs.CONTENT_TYPE, "").startswith(FORM)
    protocol: _JsonProtocol | _QueryProtocol
    protocol = _QueryProtocol(ctx, new_form()) if is_query else _JsonProtocol(ctx, target)
    try:
        signed = signature.parse(ctx)
        if ctx.node.tokens_required:
            await _authenticate(ctx, signed)
        else:
            host_names.refuse_foreign(ctx.shared, host_names.public_name(headers.get(hdrs.HOST, "")))
            if is_get:
                _refuse_cross_site(ctx, signed)
        body = ctx.body if ctx.received else await ctx.read(ctx.node.limits.batch_bytes)
        path = ctx.target.partition("?")[0] if is_query else "/"
        if is_query:
            form = new_form()
            if body and not is_get:
                await run_in_steps(form.parse(body))
            else:
                form.parse_text(ctx.target.partition("?")[2])
            protocol = _QueryProtocol(ctx, form)
            if not protocol.operation:
                if is_get and signed is not None:
                    return Response(b"<UnknownOperationException/>", 404, _XML)
                if is_get or not has_target:
                    return Problem("not-found", f"There is nothing at {path[:200]}.").response()
                # The body is JSON after all: curl sends the content type of a form by default, even for JSON.
                protocol = _JsonProtocol(ctx, target)
        operation = protocol.operations.get(protocol.operation)
        at_queue = isinstance(protocol, _QueryProtocol) and path.count("/") == 2
        if operation is None or (at_queue and protocol.operation in _ACCOUNT_OPERATIONS):
            raise SqsError("InvalidAction", f"The action {protocol.operation:.100} is not valid for this endpoint.")
        ctx.pattern = f"{_TARGET_PREFIX}{protocol.operation}"
        if isinstance(protocol, _JsonProtocol):
            decoded = await run_in_steps(json_parser.decode(body, operation.input_type))
        else:
            decoded = await run_in_steps(protocol.decode(path))
        if ctx.node.replica.is_standby:
            raise problems.standby()
        if ctx.shared.is_replaced:
            raise problems.replaced()
        if ctx.shared.has_lost_files:
            raise problems.files_lost()
        ctx.leader_wait_seconds = leader_retries.LEADER_WAIT_SECONDS
        try:
            ctx.node.replica.stale()
        except NotLeader as error:  # a snapshot is replacing this node's tables: wait, because the handlers read them
            await leader_retries.retry(ctx, partial(_local_view, ctx), error)
        region = DEFAULT_REGION if signed is None else signed.scope.region
        request = SqsRequest(ctx, region, reads_xml=isinstance(protocol, _QueryProtocol))
        # Operations that change queues or topics (those with `audit`) base decisions on the local state, so a follower
        # must first catch up with the leader.
        if operation.audit is not None:
            await up_to_date_view(ctx)
        if operation.audit is not None or protocol.operation.startswith(_REVOCABLE_PREFIXES):
            result = await sdk_attempts.run_revocable(operation, request, decoded)
        else:
            result = await operation.handler(request, decoded)
            if protocol.operation.startswith(("Get", "List")):
                auth.check_token_still_valid(ctx)
        response = protocol.respond(result)
    except SqsError as error:
        response = protocol.respond_error(error)
        drop_tracebacks(error)
    except (Problem, ReplicaError) as error:
        problem = problems.from_error(error)
        if ctx.changed and problem.kind == "unauthorized":
            problem = problems.partially_applied(problem)
        await ctx.throttle_refusal(problem)
        response = protocol.respond_error(from_problem(problem))
        if problem.retry_after is not None:
            milliseconds = problem.retry_after * 1000  # for x-amz-retry-after, which newer SDKs obey
            wait = [("Retry-After", str(problem.retry_after)), ("x-amz-retry-after", str(milliseconds))]
            response.headers = [*response.headers, *wait]
        response.close = problem.close
        drop_tracebacks(error)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        response = protocol.respond_error(_decode_error(error))
    else:
        if operation.audit is not None:
            ctx.shared.audit.record(ctx, response.status, protocol.operation, route_activity=operation.audit)
    return response


async def _authenticate(ctx: RequestContext, signed: signature.Signature | None) -> None:
    """Verify the request's signature, and adopt its token and the token's namespace. Raises SqsError and Problem."""
    token = await signature.identify(ctx, signed)
    assert signed is not None
    signature.verify(ctx, signed, token, await ctx.read(ctx.node.limits.batch_bytes))
    if token.expires_ms is not None:
        ctx.shared.members.expiring_tokens.record_use(token, ctx.node.replica.wall_ms())
    ctx.token = token
    auth.check_token_still_valid(ctx)  # the body may have taken long
    auth.enter_namespace(ctx, token)


def _refuse_cross_site(ctx: RequestContext, signed: signature.Signature | None) -> None:
    """Guard against cross-site request forgery.

    Raises SqsError for a GET that a page of another site may have triggered with an image or a link, because a GET can
    delete queues. Such a page can also make up a signature, since signatures are not verified where no token is
    required.
    """
    if signed is None:
        raise SqsError("MissingAuthenticationTokenException", "Sign a GET, or send a POST.")
    headers = ctx.request.headers
    # Browsers omit Sec-Fetch-Site for addresses that are neither local nor HTTPS. So a request from a browser
    # (User-Agent `Mozilla/`) without that header may come from another site, and is refused.
    site = headers.get(FETCH_SITE, "unknown" if "Mozilla/" in headers.get(hdrs.USER_AGENT, "") else "none")
    if site not in ("none", "same-origin"):
        detail = "A web page of another site may have sent this. Require tokens, or send it without a browser."
        raise SqsError("AccessDeniedException", detail)


async def _local_view(ctx: RequestContext) -> View:
    """Return a view of this node's tables. Raises NotLeader while a snapshot replaces them."""
    return ctx.node.replica.stale()


def _decode_error(error: Exception) -> SqsError:
    text = str(error)
    if text.startswith("Object missing required field `"):
        return missing(text.split("`")[1])
    return SqsError("InvalidParameterValueException", f"The request could not be read: {text:.300}")
