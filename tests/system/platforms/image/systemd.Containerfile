# Machines with systemd, on which the docs' command has installed tenure. See images.py.
FROM python:3.13 AS machine
RUN apt-get -qq update && apt-get -qq install --no-install-recommends systemd procps python3-venv curl && apt-get clean
ENV container=docker
STOPSIGNAL SIGRTMIN+3
# Docker's mount is read-only, and may be of cgroup v1, which systemd refuses.
CMD ["sh", "-ec", "umount --recursive /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; exec /lib/systemd/systemd"]
WORKDIR /source
COPY pyproject.toml setup.py MANIFEST.in README.md LICENSE install.sh ./
COPY cluster cluster
COPY ext ext
COPY src src

# tenure in /opt/tenure, and the program of deploy/systemd/worker.service.
FROM machine AS standalone
RUN CFLAGS=-O0 sh -e install.sh && python3 -m venv --without-pip /opt/worker
COPY image/worker.py /opt/worker/lib/python3.13/site-packages/

# The libraries of the guide's service in /opt/shop/venv.
FROM machine AS shop
WORKDIR /source/my-shop
RUN CFLAGS=-O0 sh -e ../install.sh
