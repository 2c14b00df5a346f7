/* An HTTP server that takes 2 s to start, has a backlog of 511, and exits at once on SIGTERM. */
#include <netinet/in.h>
#include <pthread.h>
#include <signal.h>
#include <string.h>
#include <unistd.h>
static void stop(int number) { (void) number; _exit(0); }
static void *answer(void *argument) {
    static const char response[] = "HTTP/1.1 200 OK\r\nContent-Length: 3\r\nConnection: close\r\n\r\nok\n";
    char request[4096];
    int client = (long) argument;
    if (read(client, request, sizeof request) > 0) send(client, response, strlen(response), MSG_NOSIGNAL);
    close(client);
    return 0;
}
int main(void) {
    signal(SIGTERM, stop);
    sleep(2);
    struct sockaddr_in address = { .sin_family = AF_INET, .sin_port = htons(3000) };
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(listener, (void *) &address, sizeof address) || listen(listener, 511)) return 1;
    for (pthread_t thread;;) {
        long client = accept(listener, 0, 0);
        if (client >= 0 && !pthread_create(&thread, 0, answer, (void *) client)) pthread_detach(thread);
    }
}
