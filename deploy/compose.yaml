# Three tenure nodes on one machine, for development. They tolerate losing a node, but not the machine.
# Add your application's services here, with the same environment as "status". Run from the repository root:
#   docker compose -f deploy/compose.yaml up --build --detach
#   docker compose -f deploy/compose.yaml run --rm status
name: tenure

x-node: &node
  image: tenure:0.1.0
  build:
    context: ..
    dockerfile: deploy/Containerfile
  restart: on-failure
  environment:
    TENURE_LISTEN: 0.0.0.0:7101
    TENURE_PEERS: node-1:7101,node-2:7101,node-3:7101
    TENURE_DATA_DIR: /var/lib/tenure/node
    # Only this project's containers can reach the nodes. Configure a secret before you publish a port.
    TENURE_INSECURE: "1"

services:
  node-1:
    <<: *node
    command: [node, --advertise=node-1:7101]
    volumes: ["node-1:/var/lib/tenure"]
  node-2:
    <<: *node
    command: [node, --advertise=node-2:7101]
    volumes: ["node-2:/var/lib/tenure"]
  node-3:
    <<: *node
    command: [node, --advertise=node-3:7101]
    volumes: ["node-3:/var/lib/tenure"]

  status:
    image: tenure:0.1.0
    profiles: [tools]
    command: [status]
    environment:
      TENURE_CONNECT: node-1:7101,node-2:7101,node-3:7101

volumes:
  node-1:
  node-2:
  node-3:
