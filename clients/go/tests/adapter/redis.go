package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"strings"
	"time"

	"fencegate.invalid/fencegate"
)

// lockInRedis waits for a lock in Redis, and returns the function that renews it.
func lockInRedis(name, ttl string) fencegate.Confirm {
	const renew = "return redis.call('get', KEYS[1]) == ARGV[1] " +
		"and redis.call('pexpire', KEYS[1], ARGV[2]) or 0"
	owner := rand.Text()
	for askRedis("set %s %s nx px %s", name, owner, ttl) != "+OK" {
		time.Sleep(50 * time.Millisecond)
	}
	return func(context.Context) (int64, error) {
		if askRedis("eval %q 1 %s %s %s", renew, name, owner, ttl) != ":1" {
			return 0, errors.New("another client has the lock in Redis")
		}
		return 0, nil
	}
}

// askRedis sends an inline command, and returns the first line of the answer.
func askRedis(format string, args ...any) string {
	conn, err := net.Dial("tcp", strings.TrimPrefix(os.Getenv("REDIS_URL"), "redis://"))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	fmt.Fprintf(conn, format+"\r\n", args...)
	line, _ := bufio.NewReader(conn).ReadString('\n')
	return strings.TrimSpace(line)
}
