# One host of docs/three-hosts.md, with its web server and its job worker in two containers.
# Both have the same image, variables and volume. Run it on each host: docker compose up --detach
# One-off commands work in either service: docker compose run --rm worker clusterconsensus status

x-shop: &shop
  image: shop:latest  # your application, with clusterconsensus[web] and gunicorn
  user: "1000"  # the owner of /etc/shop and /var/lib/shop on the host
  init: true
  restart: unless-stopped
  stop_grace_period: 40s  # jobs get 20 s, and gunicorn's workers 30 s
  env_file: /etc/shop/env
  environment:
    # The member list has the host's address, which a container does not have.
    CLUSTERCONSENSUS_LISTEN: 0.0.0.0:7001
  volumes:
    - /etc/shop:/etc/shop:ro
    - /var/lib/shop:/var/lib/shop

services:
  web:
    <<: *shop
    command: gunicorn shop:app --workers 2 --bind 0.0.0.0:8000
    # The member runs in the container that publishes its port.
    ports:
      - "8000:8000"
      - "7001:7001"
      - "7200:7200"

  worker:
    <<: *shop
    command: clusterconsensus worker shop
