# The image of kctl: a member, the command line, and the source of `node-agent copy-to` for Kong's containers.
#
#   docker build -f deploy/Dockerfile -t kctl:0.7.0 .
#
# To use an executable that is already built, copy it to target/image/kctl. The builder then needs no Rust:
#
#   docker build -f deploy/Dockerfile --build-arg BINARY=target/image/kctl --build-arg BUILDER=debian:bookworm-slim .
#
# The executable also runs in Kong's image. A builder with a newer C library than that image's may break it there; the
# executable from `deploy/package` needs only glibc 2.17.
ARG BUILDER=rust:1-bookworm
ARG BASE=debian:bookworm-slim

FROM ${BUILDER} AS build
ARG BINARY=
WORKDIR /src
COPY . .
RUN if [ -z "$BINARY" ]; then cargo build --release --locked --bin kctl; fi \
    && install -m 755 "${BINARY:-target/release/kctl}" /kctl
# The webhook needs certificate authorities for https://, and the base has none. A builder without them passes none on.
RUN mkdir /certs && { cp /etc/ssl/certs/ca-certificates.crt /certs/ || true; }

FROM ${BASE}
COPY --from=build /kctl /usr/local/bin/kctl
COPY --from=build /certs/ /etc/ssl/certs/
# Under Kong's name, the executable is the stand-in; that name stays out of PATH.
# A new Docker volume gets the owner of the directory that it covers.
RUN install -d /opt/stand-in && ln -s /usr/local/bin/kctl /opt/stand-in/kong \
    && install -d -o 1000 -g 1000 /var/lib/kctl /kctl
# The user of Kong's chart. As a number, because Kubernetes cannot check a name for runAsNonRoot.
USER 1000:1000
ENV HOME=/var/lib/kctl
EXPOSE 7101 7102 7103
ENTRYPOINT ["/usr/local/bin/kctl"]
CMD ["--help"]
