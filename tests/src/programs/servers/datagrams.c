/* Listens on the UDP ports in its arguments. Prints "listening", and then each port at its first datagram. */
#include <netinet/in.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>

#define PORTS_MAX 8

int main(int count, char **arguments) {
    struct pollfd sockets[PORTS_MAX];
    int ports = count - 1;
    if (ports > PORTS_MAX) {
        return 2;
    }

    for (int at = 0; at < ports; at++) {
        uint16_t port = (uint16_t) strtol(arguments[at + 1], NULL, 10);
        struct sockaddr_in address = { .sin_family = AF_INET, .sin_port = htons(port) };
        sockets[at] = (struct pollfd) { .fd = socket(AF_INET, SOCK_DGRAM, 0), .events = POLLIN };
        if (bind(sockets[at].fd, (struct sockaddr *) &address, sizeof address) != 0) {
            perror("bind");
            return 1;
        }
    }
    puts("listening");

    while (fflush(stdout) == 0 && poll(sockets, (nfds_t) ports, -1) > 0) {
        for (int at = 0; at < ports; at++) {
            if (sockets[at].revents & POLLIN) {
                puts(arguments[at + 1]);
                sockets[at].fd = -1;
            }
        }
    }
    return 1;
}
