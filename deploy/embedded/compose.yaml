# Replicas of the example application on one machine. They tolerate losing a container, but not the machine.
# See docs/embedded.md.
name: example

services:
  shop:
    image: shop:1.0
    scale: 3
    restart: unless-stopped
    # This covers the slowest run plus the drain_timeout in app.py.
    stop_grace_period: 90s
    environment:
      # The service's name resolves to the addresses of all replicas.
      TENURE_DISCOVER: shop:7101
      TENURE_SECRET_FILE: /run/secrets/shop
    secrets: [shop]
    # An anonymous volume belongs to one replica, whereas all replicas would share a named one.
    # "up", "stop" and "restart" keep it. After "down", the replicas start with new, empty volumes.
    volumes: [/var/lib/tenure]
    ports: ["127.0.0.1::8000"]
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as web; web.urlopen('http://127.0.0.1:8000/ready')"]
      interval: 5s
      start_period: 30s

secrets:
  shop:
    environment: SHOP_SECRET
