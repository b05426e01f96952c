# syntax=docker/dockerfile:1

# A server of yours in Node.js. Copy this file into its package as `Dockerfile`, and name its program in the last line. Then run:
#   printf '%s\n' node_modules .git '*.env' >> .dockerignore
#   docker build -t my-server .
# `npm ci` sees only the package, so roomcast has to come from a URL, not from a folder or file elsewhere.

# Both stages use the same Debian, because the addon uses its C library.
FROM node:26-trixie AS build
# The file of a release needs no Rust. If roomcast comes from a git URL, npm builds it: uncomment the next three lines. Without Rust on
# your own machine, `npm install --package-lock-only` adds that URL to the lock file.
# COPY --from=rust:1.100-slim-trixie /usr/local/cargo /usr/local/cargo
# COPY --from=rust:1.100-slim-trixie /usr/local/rustup /usr/local/rustup
# ENV CARGO_HOME=/usr/local/cargo RUSTUP_HOME=/usr/local/rustup PATH=/usr/local/cargo/bin:$PATH
WORKDIR /app
# Without the rest of the package, so that only other dependencies are a reason to install them anew.
COPY package.json package-lock.json ./
# npm 12 needs these flags for URLs. The lock file fixes every source, so `all` admits nothing new; `root` fails in npm 11.9 to 11.12.
RUN npm ci --omit=dev --allow-remote=all --allow-git=all

FROM node:26-trixie-slim
ENV NODE_ENV=production
WORKDIR /app
COPY --from=build /app/node_modules node_modules
COPY . .
# A number, because Kubernetes checks `runAsNonRoot` by it.
USER 1000:1000
# Without npm and a shell, so that the server itself gets SIGTERM, and can end in order.
ENTRYPOINT ["node", "server.mjs"]
