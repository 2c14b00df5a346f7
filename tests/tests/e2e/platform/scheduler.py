"""Runs a project's life with the generated client. Arguments: the agent's socket, and a network namespace."""

import sys
from http import HTTPStatus

import httpx
from warren_client import Client, models
from warren_client.api.default import (
    attach,
    create_network,
    detach,
    list_members,
    list_names,
    remove_network,
    status,
    update_network,
)


def main(socket: str, netns: str) -> None:
    transport = httpx.HTTPTransport(uds=socket)
    client = Client("http://warren", httpx_args={"transport": transport})

    assert create_network.sync("shop", client=client, body=models.NetworkRequest()).forward
    closed = models.NetworkSettings(forward=False)
    assert not update_network.sync("shop", client=client, body=closed).forward

    options = models.AttachOptions(
        netns=models.Netns(path=netns), app="api", ordinal=1, takeover=True, balance="always"
    )
    member = attach.sync("shop", "web", client=client, body=options)
    assert [row.member for row in list_members.sync(client=client, network="shop")] == [member.member]
    assert "1.web.api.shop.internal" in [row.short_name for row in list_names.sync(client=client, app="api")]
    assert status.sync(client=client).members == 1

    assert "has 1 member" in remove_network.sync("shop", client=client).detail
    assert detach.sync_detailed("shop", "web", client=client).status_code == HTTPStatus.NO_CONTENT
    assert remove_network.sync_detailed("shop", client=client).status_code == HTTPStatus.NO_CONTENT


if __name__ == "__main__":
    main(*sys.argv[1:])
