# A three-node trial on one Linux machine, without TLS. See docs/operations/deploy.md.
name: evershard

x-node: &node
  image: evershard:trial
  pull_policy: never
  # Clients connect to each node at the address that it advertises. On the host's network that is a loopback address,
  # which programs on the host can reach and other machines cannot.
  network_mode: host
  environment:
    EVERSHARD_DATA: /var/lib/evershard
    EVERSHARD_PEERS: http://127.0.0.1:7400,http://127.0.0.1:7410,http://127.0.0.1:7420
    EVERSHARD_BOOTSTRAP_SHARDS: "8"
  # The memory budget follows this limit.
  mem_limit: 2g
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 60s

services:
  node1:
    <<: *node
    command: server --node-id 1 --listen 127.0.0.1:7400 --http 127.0.0.1:7401
    volumes: ["node1:/var/lib/evershard"]
  node2:
    <<: *node
    command: server --node-id 2 --listen 127.0.0.1:7410 --http 127.0.0.1:7411
    volumes: ["node2:/var/lib/evershard"]
  node3:
    <<: *node
    command: server --node-id 3 --listen 127.0.0.1:7420 --http 127.0.0.1:7421
    volumes: ["node3:/var/lib/evershard"]

volumes:
  node1:
  node2:
  node3:
