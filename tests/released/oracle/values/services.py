"""The requests and responses of libraries for web services. No service is called."""

import aiogram.types
import anthropic.types
from geojson_pydantic import FeatureCollection
from google.genai import types as genai
from langchain_core.documents import Document
from langchain_core.messages import AIMessage, AnyMessage, BaseMessage, HumanMessage, ToolMessage
from openai.types.chat import ChatCompletion, ChatCompletionMessage, ChatCompletionMessageParam
from openai.types.responses import Response
from pydantic import BaseModel
from pydantic_ai.messages import ModelMessage, ModelRequest, ModelResponse, TextPart, ToolCallPart, UserPromptPart

from tests.released.oracle.routes import add, sample
from tests.released.oracle.values.common import A_TIME

TOOL_CALLS = [{"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}]
PROMPT = [
    {"role": "user", "content": "hi"},
    {"role": "assistant", "content": None, "tool_calls": TOOL_CALLS},
    {"role": "user", "content": [{"type": "text", "text": "x"}]},
]


def received(kind, **fields):
    """Build a response as the clients of OpenAI and Anthropic do, without validation."""
    response = kind.construct(**fields)
    response._request_id = "req_1"
    return response


def chat_completion():
    message = {"role": "assistant", "content": None, "refusal": None, "annotations": [], "tool_calls": TOOL_CALLS}
    choice = {"index": 0, "finish_reason": "tool_calls", "logprobs": None, "message": message}
    usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
    return received(
        ChatCompletion, id="c", object="chat.completion", created=1, model="m", choices=[choice], usage=usage
    )


@sample(Response)
def openai_response():
    text = {"type": "output_text", "text": "hi", "annotations": []}
    message = {"type": "message", "id": "m", "status": "completed", "role": "assistant", "content": [text]}
    return received(
        Response,
        id="r",
        object="response",
        created_at=1,
        model="gpt-4o",
        status="completed",
        parallel_tool_calls=True,
        tool_choice="auto",
        tools=[{"type": "function", "name": "f", "parameters": {}, "strict": True}],
        text={"format": {"type": "text"}},
        output=[{"type": "reasoning", "id": "x", "summary": []}, message],
    )


class ChatRequest(BaseModel):
    messages: list[ChatCompletionMessageParam]


class ToolRequest(ChatRequest):
    """raftq warns once for each class."""


add("openai_chat", ChatCompletion, chat_completion)
add("openai_message", ChatCompletionMessage, lambda: chat_completion().choices[0].message)
add("openai_request_plain", ChatRequest, lambda: ChatRequest(messages=PROMPT[:1]))
add("openai_request_tools", ToolRequest, lambda: ToolRequest(messages=PROMPT))
add("openai_params", list[ChatCompletionMessageParam], lambda: PROMPT)


@sample(anthropic.types.Message)
def anthropic_message():
    return received(
        anthropic.types.Message,
        id="m",
        type="message",
        role="assistant",
        model="m",
        content=[{"type": "text", "text": "hi"}, {"type": "tool_use", "id": "1", "name": "f", "input": {"a": 1}}],
        stop_reason="end_turn",
        usage={"input_tokens": 1, "output_tokens": 1},
    )


def ai_message():
    usage = {"input_tokens": 1, "output_tokens": 1, "total_tokens": 2}
    return AIMessage("hi", tool_calls=[{"name": "f", "args": {}, "id": "1"}], usage_metadata=usage)


add("langchain_ai", AIMessage, ai_message)
add("langchain_base", list[BaseMessage], lambda: [HumanMessage("a"), ai_message()])
add("langchain_any", list[AnyMessage], lambda: [HumanMessage("a"), ai_message(), ToolMessage("r", tool_call_id="1")])
add("langchain_documents", list[Document], lambda: [Document("a", metadata={"p": 1})])


@sample(aiogram.types.Update)
def aiogram_update():
    sender = {"id": 1, "is_bot": False, "first_name": "a"}
    message = {"message_id": 1, "date": 1700000000, "chat": {"id": 1, "type": "private"}, "from": sender, "text": "hi"}
    return aiogram.types.Update.model_validate({"update_id": 1, "message": message})


@sample(FeatureCollection)
def geojson():
    feature = {"type": "Feature", "geometry": {"type": "Point", "coordinates": [1, 2]}, "properties": {"a": 1}}
    return FeatureCollection(type="FeatureCollection", features=[feature])


def generated(part, **fields):
    candidate = genai.Candidate(content=genai.Content(role="model", parts=[part]), **fields)
    return genai.GenerateContentResponse(candidates=[candidate])


add("genai_text", genai.GenerateContentResponse, lambda: generated(genai.Part(text="hi"), finish_reason="STOP"))
add(
    "genai_bytes",
    genai.GenerateContentResponse,
    lambda: generated(genai.Part(text="hi", thought_signature=b"\xff\x01a")),
)


@sample(list[ModelMessage])
def pydantic_ai_messages():
    return [
        ModelRequest(parts=[UserPromptPart("hi", timestamp=A_TIME)]),
        ModelResponse(parts=[TextPart("a"), ToolCallPart("f", {"a": 1}, "1")], timestamp=A_TIME),
    ]
