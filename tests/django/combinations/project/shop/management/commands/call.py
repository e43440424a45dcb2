from django.conf import settings
from django.core.management import BaseCommand
from django.db import connections
from shop.callers import call


class Command(BaseCommand):
    def handle(self, **_):
        connections.close_all()  # Django connects for its checks, which without autocommit counts as a transaction
        call(settings.COMBINATION["caller"])
