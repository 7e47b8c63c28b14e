"""A site whose visitors may ask three times in two seconds."""

import os

from flask import Flask
from flask_limiter import Limiter
from flask_limiter.util import get_remote_address
from werkzeug.middleware.proxy_fix import ProxyFix

app = Flask(__name__)
app.wsgi_app = ProxyFix(app.wsgi_app)
# The other strategies need more than the frontend has: "moving-window" needs lists, and
# "sliding-window-counter" needs scripts over two keys.
limiter = Limiter(
    get_remote_address,
    app=app,
    # This database has `local_conditions`, so that the limit also works in an isolated region.
    storage_uri=f"{os.environ['REDIS_URL']}/4",
    strategy="fixed-window",
    headers_enabled=True,
)


@app.get("/limited")
@limiter.limit("3 per 2 seconds")
def limited():
    return "welcome"


if __name__ == "__main__":
    from serve import serve

    serve(app)
