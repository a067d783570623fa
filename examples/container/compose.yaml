# Three Consul servers on one machine. `hasup manual install` has the commands.
name: hasup

x-server: &server
  build:
    context: ../..
    dockerfile: examples/container/Containerfile
  command: agent -server -bootstrap-expect=3 -retry-join=consul1 -retry-join=consul2 -retry-join=consul3 -client=0.0.0.0 -ui
  environment:
    CONSUL_BIND_INTERFACE: eth0
    CONSUL_LOCAL_CONFIG: '{"encrypt": "${GOSSIP_KEY:?set it in .env to the output of consul keygen}"}'
  healthcheck:
    test: curl --silent http://127.0.0.1:8500/v1/status/leader | grep --quiet :8300
    interval: 5s
    start_period: 30s
  restart: unless-stopped

# The host name is the server's name in the cluster. ACLs are off, so the ports are published only on loopback.
services:
  consul1:
    <<: *server
    hostname: consul1
    volumes: ["consul1:/consul/data"]
    ports: ["127.0.0.1:8500:8500", "127.0.0.1:8600:8600", "127.0.0.1:8600:8600/udp"]
  consul2:
    <<: *server
    hostname: consul2
    volumes: ["consul2:/consul/data"]
  consul3:
    <<: *server
    hostname: consul3
    volumes: ["consul3:/consul/data"]

volumes:
  consul1:
  consul2:
  consul3:
