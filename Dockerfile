# The image of ringd, which takes the place of etcd's: docker build -t ringd .
#
# `packaging/image` makes the same without a Docker daemon, and builds on this machine instead of in the first stage.
FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /ringd
COPY . .
RUN packaging/root /image

FROM scratch
COPY --from=build /image /
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
# Data lies in default.etcd below it, unless --data-dir says otherwise.
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["/usr/local/bin/etcd"]
