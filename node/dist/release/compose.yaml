# warren's agent, for a host that offers only Compose. Other containers join a network with the label warren.network.
#
#   TOKEN=… docker compose up -d     joins a region, with a token from `warren invite`
#   docker compose logs              shows whether that has worked
services:
  warren:
    image: "@IMAGE@"
    container_name: warren
    command: up
    environment:
      TOKEN: ${TOKEN:-}
    restart: unless-stopped
    # The agent adds interfaces to the host and to other containers. It is as powerful as root.
    privileged: true
    network_mode: host
    pid: host
    volumes:
      - config:/etc/warren
      - state:/var/lib/warren
      - /run/warren:/run/warren
      - /var/run/docker.sock:/var/run/docker.sock
    logging:
      driver: json-file
      options: { max-size: 10m }

volumes:
  config:
  state:
