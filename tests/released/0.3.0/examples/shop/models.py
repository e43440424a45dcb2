from __future__ import annotations

from django.db import models


class Order(models.Model):
    customer = models.EmailField()
    cents = models.PositiveIntegerField()
    #: None: not yet. False: the partner has declined.
    paid = models.BooleanField(null=True, editable=False)


class Product(models.Model):
    sku = models.CharField(max_length=50, unique=True)
    name = models.CharField(max_length=100)
    cents = models.PositiveIntegerField()
