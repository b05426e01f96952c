# syntax=docker/dockerfile:1

# This example with the roomcast of this repository. From its root:
#   docker build -f examples/nodejs/Dockerfile -t roomcast-nodejs .
# For a server of yours, take examples/docker/nodejs.Dockerfile.

# Both stages use the same Debian, because the addon uses its C library.
FROM node:26-trixie AS build
COPY --from=rust:1.100-slim-trixie /usr/local/cargo /usr/local/cargo
COPY --from=rust:1.100-slim-trixie /usr/local/rustup /usr/local/rustup
ENV CARGO_HOME=/usr/local/cargo RUSTUP_HOME=/usr/local/rustup PATH=/usr/local/cargo/bin:$PATH
COPY . /src
RUN cd /src/src/nodejs && npm ci && npm pack --pack-destination /tmp
WORKDIR /app
COPY examples/nodejs/package.json examples/nodejs/server.js ./
RUN npm pkg delete dependencies.roomcast && npm install /tmp/roomcast-*.tgz

FROM node:26-trixie-slim
ENV NODE_ENV=production
WORKDIR /app
COPY --from=build /app .
# A number, because Kubernetes checks `runAsNonRoot` by it.
USER 1000:1000
# Without npm and a shell, so that the server itself gets SIGTERM, and can drain.
ENTRYPOINT ["node", "server.js"]
