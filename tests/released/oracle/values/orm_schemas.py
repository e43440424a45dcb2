"""Values of SQLModel and Django Ninja."""

import uuid
from datetime import datetime
from decimal import Decimal

import sqlmodel
from sqlalchemy.orm import defer

from tests.released.oracle.routes import add, sample
from tests.released.oracle.values.common import A_TIME, AN_ID, Color
from tests.released.oracle.values.databases import User, committed

# isort: split
import ninja  # It reads Django's settings, which `databases` has configured.


class HeroBase(sqlmodel.SQLModel):
    name: str
    at: datetime
    price: Decimal = Decimal(0)
    color: Color = Color.RED


class Hero(HeroBase, table=True):
    id: int | None = sqlmodel.Field(None, primary_key=True)
    uid: uuid.UUID = sqlmodel.Field(default_factory=lambda: AN_ID)


class HeroPublic(HeroBase):
    id: int


class Simple(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(None, primary_key=True)
    name: str
    age: int | None = None


def saved_hero():
    return committed(Hero(name="a", at=A_TIME), refresh=True)


add("sqlmodel_table", Hero, saved_hero)
add("sqlmodel_table_new", Hero, lambda: Hero(name="a", at=A_TIME))
add("sqlmodel_simple", Simple, lambda: committed(Simple(name="a"), refresh=True))
add("sqlmodel_expired", Simple, lambda: committed(Simple(name="a"), refresh=False))
add("sqlmodel_public", HeroPublic, saved_hero)
add("sqlmodel_public_validated", HeroPublic, lambda: HeroPublic.model_validate(saved_hero()))
add("sqlmodel_list", list[Hero], lambda: [saved_hero()])


@sample(Simple)
def sqlmodel_deferred_column():
    engine = sqlmodel.create_engine("sqlite://")
    Simple.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        session.add(Simple(name="a", age=30))
        session.commit()
    with sqlmodel.Session(engine) as session:
        row = session.exec(sqlmodel.select(Simple).options(defer(Simple.age))).one()

    engine.dispose()
    return row


class Group(ninja.Schema):
    name: str


class WithGroups(ninja.Schema):
    id: int
    username: str
    groups: list[Group]


class WithResolver(ninja.Schema):
    id: int
    label: str

    @staticmethod
    def resolve_label(user):
        return f"user {user.username}"


class WithResolverAndDefault(WithResolver):
    label: str = ""


class FromModel(ninja.ModelSchema):
    class Meta:
        model = User
        fields = ("id", "username", "date_joined", "groups")


class WithAlias(ninja.Schema):
    id: int
    name: str = ninja.Field(alias="username")


def add_schema(name, schema):
    add(name, schema, lambda: schema.from_orm(User.objects.get()))


add_schema("ninja", WithGroups)
add_schema("ninja_resolver", WithResolver)
add_schema("ninja_resolver_default", WithResolverAndDefault)
add_schema("ninja_model", FromModel)
add_schema("ninja_alias", WithAlias)
