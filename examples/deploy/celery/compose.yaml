# A Celery application on three members; see docs/celery/production.md. From the checkout's root:
#     docker build -f examples/deploy/celery/Containerfile -t celery-shop .
#     docker compose -f examples/deploy/celery/compose.yaml up --wait
#     curl -X POST localhost:8000/reports/3
#     curl localhost:8000/reports/ID
# To survive the loss of a host, each member needs its own host, and certificates.
name: shop

x-container: &container
  image: celery-shop
  pull_policy: never
  init: true
  restart: unless-stopped
  read_only: true
  tmpfs: /tmp

x-member: &member
  <<: *container
  command: clusterconsensus serve  # the host name is the member's id
  environment:
    CLUSTERCONSENSUS_MEMBERS: a=a:7001,b=b:7001,c=c:7001
    CLUSTERCONSENSUS_DIRECTORY: /data/store
    CLUSTERCONSENSUS_LISTEN: 0.0.0.0:7001
    CLUSTERCONSENSUS_CLIENT: 0.0.0.0:7200
    # Keeps past calls, and so deleted data.
    CLUSTERCONSENSUS_SET: archive_bytes=2GiB
    # This host and the containers of the network `store` have full access. Publish neither port.
    CLUSTERCONSENSUS_PLAIN_TEXT: "true"
  networks: [store]
  stop_grace_period: 20s

x-client: &client
  <<: *container
  environment:
    CELERY_BROKER_URL: &url clusterconsensus://a:7200?address=b:7200,c:7200
    CELERY_RESULT_BACKEND: *url
  networks: [default, store]
  # Compose stops the members last, so that a worker can record its last results.
  depends_on: [a, b, c]
  # Keep this above the duration of your longest task, and gunicorn's --graceful-timeout (30 s).
  stop_grace_period: 90s

services:
  a: {<<: *member, hostname: a, volumes: ["data-a:/data"]}
  b: {<<: *member, hostname: b, volumes: ["data-b:/data"]}
  c: {<<: *member, hostname: c, volumes: ["data-c:/data"]}

  web:
    <<: *client
    command: gunicorn shop:app --workers 2 --bind 0.0.0.0:8000
    ports: ["8000:8000"]

  worker:
    <<: *client
    command: celery -A shop.celery worker --concurrency 2 --loglevel INFO
    healthcheck:
      test: celery -A shop.celery inspect ping --destination celery@$$(hostname) --timeout 10
      interval: 60s
      timeout: 60s
      start_period: 120s

  beat:
    <<: *client
    command: celery -A shop.celery beat --loglevel INFO

networks:
  store: {internal: true}

volumes:
  data-a:
  data-b:
  data-c:
