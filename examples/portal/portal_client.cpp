// Reads and writes keys of a Portal. It needs no library:
//
//     c++ -std=c++17 -o portal_client examples/portal/portal_client.cpp
//     ./portal_client 127.0.0.1 7777 set greeting hello
//     ./portal_client 127.0.0.1 7777 get greeting
//
// With protoc, generate the messages from clusterkit/portal/portal.proto in place of `field` and `find`.

#include <arpa/inet.h>
#include <netdb.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cstdint>
#include <cstring>
#include <iostream>
#include <stdexcept>
#include <string>

enum Type : uint32_t { SetRequest = 0, SetResponse = 1, GetRequest = 2, GetResponse = 3, ErrorResponse = 27 };

// -- messages: each field is a tag, for text `number << 3 | 2`, then its length as a varint, and its bytes

std::string field(int number, const std::string& text) {
    std::string bytes(1, static_cast<char>(number << 3 | 2));
    size_t length = text.size();
    for (; length >= 0x80; length >>= 7) bytes += static_cast<char>(length | 0x80);
    return bytes + static_cast<char>(length) + text;
}

uint64_t varint(const std::string& message, size_t& at) {
    uint64_t value = 0;
    for (int shift = 0; shift < 64; shift += 7) {
        auto byte = static_cast<unsigned char>(message.at(at++));
        value |= static_cast<uint64_t>(byte & 0x7f) << shift;
        if (byte < 0x80) return value;
    }
    throw std::runtime_error("invalid number in an answer");
}

// Returns the text of a field, or nothing if the message has none.
std::string find(const std::string& message, uint64_t number) {
    std::string found;
    for (size_t at = 0; at < message.size();) {
        uint64_t tag = varint(message, at);
        uint64_t value = varint(message, at);
        if ((tag & 7) == 0) continue;  // a number
        if ((tag & 7) != 2 || value > message.size() - at) throw std::runtime_error("invalid field in an answer");
        if (tag >> 3 == number) found = message.substr(at, value);
        at += value;
    }
    return found;
}

// -- frames: type and length, both big-endian, then the message

class Portal {
public:
    Portal(const char* host, const char* port) {
        addrinfo hints{}, *found = nullptr;
        hints.ai_socktype = SOCK_STREAM;
        if (int error = getaddrinfo(host, port, &hints, &found)) throw std::runtime_error(gai_strerror(error));
        for (addrinfo* each = found; each && socket_ < 0; each = each->ai_next) {
            socket_ = socket(each->ai_family, each->ai_socktype, each->ai_protocol);
            if (socket_ >= 0 && connect(socket_, each->ai_addr, each->ai_addrlen)) {
                close(socket_);
                socket_ = -1;
            }
        }
        freeaddrinfo(found);
        if (socket_ < 0) throw std::runtime_error("no Portal at " + std::string(host) + ":" + port);
    }
    Portal(const Portal&) = delete;
    ~Portal() { close(socket_); }

    void set(const std::string& key, const std::string& value) { ask(SetRequest, field(1, key) + field(2, value)); }

    // A missing key has an empty value.
    std::string get(const std::string& key) { return find(ask(GetRequest, field(1, key)), 2); }

private:
    std::string ask(uint32_t type, const std::string& message) {
        uint32_t header[2] = {htonl(type), htonl(static_cast<uint32_t>(message.size()))};
        send_all(std::string(reinterpret_cast<char*>(header), sizeof header) + message);
        std::string answered = receive(sizeof header);
        std::memcpy(header, answered.data(), sizeof header);
        std::string answer = receive(ntohl(header[1]));
        if (ntohl(header[0]) == ErrorResponse) throw std::runtime_error(find(answer, 3));
        if (ntohl(header[0]) != type + 1) throw std::runtime_error("an answer of another type");
        return answer;
    }

    void send_all(const std::string& bytes) {
        for (size_t sent = 0; sent < bytes.size();) {
            ssize_t more = send(socket_, bytes.data() + sent, bytes.size() - sent, MSG_NOSIGNAL);
            if (more < 0) throw std::runtime_error("the connection was lost");
            sent += static_cast<size_t>(more);
        }
    }

    std::string receive(size_t size) {
        std::string bytes(size, '\0');
        for (size_t received = 0; received < size;) {
            ssize_t more = recv(socket_, &bytes[received], size - received, 0);
            if (more <= 0) throw std::runtime_error("the connection was lost");
            received += static_cast<size_t>(more);
        }
        return bytes;
    }

    int socket_ = -1;
};

int main(int count, char** words) {
    std::string command = count > 4 ? words[3] : "";
    if (!(command == "get" && count == 5) && !(command == "set" && count == 6)) {
        std::cerr << "usage: portal_client HOST PORT get KEY | set KEY VALUE\n";
        return 2;
    }
    try {
        Portal portal(words[1], words[2]);
        if (command == "set") {
            portal.set(words[4], words[5]);
        } else {
            std::cout << portal.get(words[4]) << "\n";
        }
    } catch (const std::exception& error) {
        std::cerr << error.what() << "\n";
        return 1;
    }
}
