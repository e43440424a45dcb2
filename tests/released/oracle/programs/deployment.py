"""A job from an old version of a program, whose key `mail` the new version calls `email`."""

import pydantic

from tests.released.oracle.program import program


def renamed(body):
    if not isinstance(body, dict):
        return body
    return {"email" if key == "mail" else key: value for key, value in body.items()}


class OldUser(pydantic.BaseModel):
    mail: str


class OldOrder(pydantic.BaseModel):
    user: OldUser


class User(pydantic.BaseModel):
    email: str = ""


class RenamingUser(User):
    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, body):
        return renamed(body)


class Order(pydantic.BaseModel):
    user: User


class RenamingOrder(Order):
    @pydantic.field_validator("user", mode="before")
    @classmethod
    def rename(cls, body):
        return renamed(body)


class CheckedOrder(Order):
    @pydantic.model_validator(mode="before")
    @classmethod
    def check(cls, body):
        return body


class CheckedRenamingOrder(RenamingOrder, CheckedOrder):
    pass


def deploy(run, sent, annotation):
    @run.worker().task(name="register")
    def old(value: type(sent)):
        raise AssertionError("only the new worker runs")

    worker = run.worker()

    @worker.task(name="register")
    def new(value: annotation):
        run.seen.arrived("value", value)

    old.enqueue(sent)
    run.work(worker)


@program
def renamed_by_a_model_validator(run):
    deploy(run, OldUser(mail="a"), RenamingUser)


@program
def renamed_by_a_field_validator(run):
    deploy(run, OldOrder(user=OldUser(mail="a")), RenamingOrder)


@program
def renamed_beside_a_model_validator(run):
    deploy(run, OldOrder(user=OldUser(mail="a")), CheckedRenamingOrder)


@program
def dropped(run):
    deploy(run, OldUser(mail="a"), User)


@program
def dropped_beside_a_model_validator(run):
    deploy(run, OldOrder(user=OldUser(mail="a")), CheckedOrder)
