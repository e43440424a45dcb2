from django.conf import settings
from django.core.management import BaseCommand
from shop.callers import call


class Command(BaseCommand):
    def handle(self, **_):
        call(settings.COMBINATION["caller"])
