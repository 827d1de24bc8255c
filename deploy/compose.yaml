# A three-node trial on one Linux machine, with TLS and tokens. See docs/operations/deploy.md.
name: evershard

x-container: &container
  image: evershard:trial
  pull_policy: never
  # Clients connect to each node at the address that it advertises. On the host's network that is a loopback address,
  # which programs on the host can reach and other machines cannot.
  network_mode: host
  # The memory budget follows this limit.
  mem_limit: 2g
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  depends_on:
    certs: {condition: service_completed_successfully}
  environment:
    EVERSHARD_DATA: /var/lib/evershard
    EVERSHARD_PEERS: https://127.0.0.1:7400,https://127.0.0.1:7410,https://127.0.0.1:7420
    EVERSHARD_BOOTSTRAP_SHARDS: "8"
    EVERSHARD_CHECKPOINT_TARGET: file:///var/lib/evershard-recovery
    EVERSHARD_TLS_CERT: /etc/evershard/certs/127.0.0.1/tls.crt
    EVERSHARD_TLS_KEY: /etc/evershard/certs/127.0.0.1/tls.key
    EVERSHARD_TLS_CA: /etc/evershard/certs/ca.crt
    EVERSHARD_ACCESS_FILE: /etc/evershard/certs/access.toml
  restart: unless-stopped
  stop_grace_period: 60s

services:
  # Creates the CA, the nodes' certificate and the tokens at the first start.
  certs:
    <<: *container
    entrypoint: [sh, -euc]
    command:
      - |
        test -d certs && exit
        rm -rf unfinished
        evershardctl certs init --dir unfinished --node 127.0.0.1,localhost
        mv unfinished certs
    volumes: ["certs:/var/lib/evershard"]
  node1:
    <<: *node
    command: server --node-id 1 --listen 127.0.0.1:7400 --http 127.0.0.1:7401
    volumes: ["node1:/var/lib/evershard", "recovery:/var/lib/evershard-recovery", "certs:/etc/evershard:ro"]
  node2:
    <<: *node
    command: server --node-id 2 --listen 127.0.0.1:7410 --http 127.0.0.1:7411
    volumes: ["node2:/var/lib/evershard", "recovery:/var/lib/evershard-recovery", "certs:/etc/evershard:ro"]
  node3:
    <<: *node
    command: server --node-id 3 --listen 127.0.0.1:7420 --http 127.0.0.1:7421
    volumes: ["node3:/var/lib/evershard", "recovery:/var/lib/evershard-recovery", "certs:/etc/evershard:ro"]

volumes:
  certs:
  node1:
  node2:
  node3:
  recovery:
