from django.conf import settings
from django.conf.urls.static import static
from django.urls import path

from examples.shop import views
from examples.shop.worker import import_products, shrink

imports = {"queue": "imports"}
thumbnails = {"queue": "thumbnails"}
urlpatterns = [
    path("orders", views.order),
    path("orders/<int:pk>", views.show_order, name="order"),
    path("reports", views.order_report),
    path("reports/<signed>", views.show_report, name="report"),
    path("imports", views.upload, {"task": import_products, **imports}),
    path("imports/<pk>", views.show_job, imports, name="imports"),
    path("thumbnails", views.upload, {"task": shrink, **thumbnails}),
    path("thumbnails/<pk>", views.show_job, thumbnails, name="thumbnails"),
    path("catalogues", views.catalogue),
    path("catalogues/<name>", views.show_catalogue, name="catalogue"),
    *static(settings.MEDIA_URL, document_root=settings.MEDIA_ROOT),
]
