from django.db import models


class Order(models.Model):
    customer = models.EmailField()
    cents = models.PositiveIntegerField()
    #: None until the payment is processed. False if the payment partner declined it.
    paid = models.BooleanField(null=True, editable=False)


class Product(models.Model):
    sku = models.CharField(max_length=50, unique=True)
    name = models.CharField(max_length=100)
    cents = models.PositiveIntegerField()
