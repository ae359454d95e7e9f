# Builds Pontoon from source. The image runs one server, the proxy, or any other command of `pontoon`:
#
#   docker build --tag localhost/pontoon --file Containerfile .
#   docker run --volume pontoon:/data --publish 127.0.0.1:7001:7001 --env PONTOON_PASSWORD=... localhost/pontoon
#
# compose.yaml and packaging/helm start whole clusters.
FROM rust:1.100.1-bookworm AS build
# `dist` makes a faster program with profile-guided optimization, and takes much longer to compile.
ARG PROFILE=release
# For `pontoon --version`.
ARG PONTOON_COMMIT
WORKDIR /source
COPY . .
RUN if [ "$PROFILE" = dist ]; then \
        apt-get update && apt-get install --yes --no-install-recommends python3-venv && \
        rustup component add llvm-tools && packaging/optimize && install --strip target/pgo/pontoon /pontoon; \
    else \
        cargo build --locked --profile "$PROFILE" -p pontoon-cli && install --strip "target/$PROFILE/pontoon" /pontoon; \
    fi

FROM debian:bookworm-slim
COPY --from=build /pontoon /usr/local/bin/pontoon
# `pontoon import rediss://...` and `pontoon archive s3://...` check certificates with these authorities.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY packaging/debian/copyright /usr/share/doc/pontoon/copyright
# A new volume gets the owner of the directory at which it's mounted.
RUN install --directory --owner=10001 --group=10001 --mode=700 /data /secrets /backups /spool /journal

ARG PONTOON_COMMIT
ARG PONTOON_REPOSITORY
LABEL org.opencontainers.image.revision="$PONTOON_COMMIT" org.opencontainers.image.source="$PONTOON_REPOSITORY"

USER 10001:10001
ENV PONTOON_DATA=/data PONTOON_LISTEN=0.0.0.0:7001 PONTOON_ADMIN_LISTEN=0.0.0.0:9001
EXPOSE 7001 8001 9001
HEALTHCHECK --interval=5s --timeout=10s --start-period=1m CMD ["pontoon", "ready"]
ENTRYPOINT ["pontoon"]
CMD ["serve"]
