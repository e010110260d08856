# Built from the repository's root: docker build -f docker/Dockerfile -t meshlb .
#
# The image is Debian with meshlb's package. `make image` builds it without Docker and without a
# registry: then both come from dist/, by the stages `bootstrapped` and `given`.

ARG DEBIAN=debian:12-slim
ARG MICROMAMBA=mambaorg/micromamba:2

FROM scratch AS bootstrapped
ADD dist/debian.tar /

FROM ${MICROMAMBA} AS micromamba

# micromamba fetches the locked Python, so this stage needs none of Debian's.
FROM ${DEBIAN} AS built
RUN apt-get update && apt-get install --yes --no-install-recommends \
    binutils ca-certificates gcc libc6-dev
COPY --from=micromamba /bin/micromamba /usr/local/bin/
WORKDIR /build
COPY pyproject.toml setup.py MANIFEST.in README.md LICENSE CHANGELOG.md UPGRADING.md ./
COPY meshlb ./meshlb
COPY docs ./docs
COPY protocol ./protocol
COPY docker/components.py docker/toolchain.sh docker/wheel ./docker/
COPY docker/debian ./docker/debian
COPY docker/locks ./docker/locks
COPY docker/program ./docker/program
RUN docker/program/build && docker/debian/build

FROM scratch AS given
COPY dist/meshlb.deb /build/dist/

FROM built AS package

FROM ${DEBIAN}
# Create the user first, because the package would give it an arbitrary uid.
RUN groupadd --system --gid 7946 meshlb \
    && useradd --system --uid 7946 --gid meshlb --no-create-home --shell /usr/sbin/nologin meshlb \
    && install --directory --owner meshlb --group root --mode 0770 /var/lib/meshlb /run/meshlb
# Nothing upgrades a container in place, so it needs no copy of the program in `releases`.
RUN --mount=type=bind,from=package,source=/build/dist,target=/tmp/dist \
    --mount=type=bind,source=docker,target=/tmp/docker \
    { [ -d /usr/share/ca-certificates ] || apt-get update; } \
    && apt-get install --yes --no-install-recommends ca-certificates /tmp/dist/meshlb*.deb \
    && rm -r /usr/lib/meshlb/releases && ln -sfn program /usr/lib/meshlb/current \
    && /usr/lib/meshlb/current/bin/python3 -B /tmp/docker/components.py \
        --add-debian-to /usr/share/meshlb/meshlb.cdx.json > /usr/share/meshlb/image.cdx.json \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/log/apt /var/log/dpkg.log
COPY docker/entrypoint.sh /usr/local/bin/entrypoint
# A file without `data_dir` gets a folder in STATE_DIRECTORY.
ENV PYTHONUNBUFFERED=1 MESHLB_ADMIN=http://localhost:7900 STATE_DIRECTORY=/var/lib/meshlb
USER meshlb
VOLUME /var/lib/meshlb
# 8080 clients; 7946 members, both UDP and TCP. The admin API stays inside the container.
EXPOSE 8080 7946/tcp 7946/udp
STOPSIGNAL SIGTERM
# A node is healthy if it accepts clients.
HEALTHCHECK --interval=15s --timeout=10s --start-period=30s --retries=3 \
    CMD ["meshlb", "status"]
ENTRYPOINT ["entrypoint"]
CMD ["meshlb", "run", "/run/meshlb/node.toml"]
