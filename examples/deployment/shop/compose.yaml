# Three containers of the shop, which keep their data in PostgreSQL and find each other through it.
# Set CLUSTERKIT_COOKIE and POSTGRES_PASSWORD, and run `docker compose up --build`. See docs/operations/deployment.md.
name: shop

services:
  web:
    image: shop:1
    build:
      context: ../../..
      dockerfile: examples/deployment/shop/Dockerfile
    deploy:
      replicas: 3
    environment:
      # This database is only clusterkit's. Before you keep models in it too, see docs/start/flask.md#alembic:
      # a generated migration would drop these tables.
      CLUSTERKIT_DATABASE: postgresql://shop@db/shop
      CLUSTERKIT_DISCOVERY: database
      CLUSTERKIT_COOKIE: ${CLUSTERKIT_COOKIE:?generate one with clusterkit keygen}
      PGPASSWORD: ${POSTGRES_PASSWORD:?choose a password for the database}
    ports:
      - 127.0.0.1:8000-8002:8000 # one for each container; the cluster's own ports stay in the private network
    depends_on:
      db:
        condition: service_healthy
    healthcheck:
      test: [CMD, clusterkit, --group, shop, ready]
      interval: 10s
      timeout: 30s # the check starts Python, and shares the container's CPU limit
      start_period: 60s
    stop_grace_period: 40s
    restart: unless-stopped

  db:
    image: postgres:17
    environment:
      POSTGRES_USER: shop
      POSTGRES_DB: shop
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?choose a password for the database}
    volumes:
      - data:/var/lib/postgresql/data
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, shop]
      interval: 2s
      start_period: 60s
    restart: unless-stopped

volumes:
  data:
