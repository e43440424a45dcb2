"""Values of Django and SQLAlchemy."""

from django.db import models
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy
from pydantic import BaseModel, field_validator
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

from tests.released.oracle.routes import add
from tests.released.oracle.values.databases import User, committed


class Choice(models.TextChoices):
    A = "a", "Aa"


add("django_lazy", str, lambda: gettext_lazy("Done"))
add("django_lazy_dict", dict, lambda: {"message": gettext_lazy("Done")})
add("django_safe", str, lambda: mark_safe("<b>"))
add("django_choice", Choice, lambda: Choice.A)
add("django_choice_str", str, lambda: Choice.A)
add("django_queryset", list[int], lambda: User.objects.values_list("id", flat=True))
add("django_values", list[dict], lambda: list(User.objects.values("id", "date_joined")))
add("django_model", User, User.objects.get)
add("django_delete", tuple[int, dict[str, int]], lambda: User.objects.filter(id=9).delete())


class Invitation(BaseModel):
    user_id: int

    @field_validator("user_id")
    @classmethod
    def exists(cls, value):
        assert User.objects.filter(id=value).exists()
        return value


add("django_orm_validator", Invitation, lambda: Invitation(user_id=1))


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[int]


add("sqlalchemy_row", Invoice, lambda: committed(Invoice(id=1, customer=7), refresh=True))
add("sqlalchemy_expired", Invoice, lambda: committed(Invoice(id=1, customer=7), refresh=False))
