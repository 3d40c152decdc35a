# A machine with systemd, tenure in /opt/tenure, and the program of deploy/systemd/worker.service. See images.py.
FROM python:3.13
RUN apt-get -qq update && apt-get -qq install --no-install-recommends systemd procps python3-venv && apt-get clean
WORKDIR /source
COPY pyproject.toml setup.py MANIFEST.in README.md LICENSE install.sh ./
COPY cluster cluster
COPY ext ext
COPY src src
RUN CFLAGS=-O0 sh -e install.sh && python3 -m venv --without-pip /opt/worker
COPY image/worker.py /opt/worker/lib/python3.13/site-packages/
ENV container=docker
STOPSIGNAL SIGRTMIN+3
# Docker's mount is read-only, and may be of cgroup v1, which systemd refuses.
CMD ["sh", "-ec", "umount --recursive /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; exec /lib/systemd/systemd"]
