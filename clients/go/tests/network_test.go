package tests

import (
	"cmp"
	"context"
	"database/sql/driver"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"
)

const slowRoundTrip = 200 * time.Millisecond

// network is a dialer for both drivers. It counts round trips, and can have an outage.
type network struct {
	roundTrips atomic.Int32
	// The connection of the next response is closed in its place.
	losesResponse atomic.Bool
	// Each round trip takes slowRoundTrip longer.
	isSlow atomic.Bool

	mu     sync.Mutex
	conns  []net.Conn
	isDown bool
}

type countingConn struct {
	net.Conn
	network   *network
	isWaiting atomic.Bool
}

func (n *network) DialContext(ctx context.Context, kind, address string) (net.Conn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.isDown {
		return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
	}
	conn, err := new(net.Dialer).DialContext(ctx, kind, address)
	if err != nil {
		return nil, err
	}
	n.conns = append(n.conns, conn)
	return &countingConn{Conn: conn, network: n}, nil
}

func (n *network) Dial(kind, address string) (net.Conn, error) {
	return n.DialContext(context.Background(), kind, address)
}

func (n *network) DialTimeout(kind, address string, _ time.Duration) (net.Conn, error) {
	return n.Dial(kind, address)
}

// setDown breaks all connections. While the network is down, it refuses new ones.
func (n *network) setDown(isDown bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, conn := range n.conns {
		_ = conn.Close()
	}
	n.conns, n.isDown = nil, isDown
}

func (n *network) pgx(url string) driver.Connector {
	config := must(pgx.ParseConfig(url))
	config.DialFunc = n.DialContext
	neverPing := func(context.Context, stdlib.ShouldPingParams) bool { return false }
	return stdlib.GetConnector(*config, stdlib.OptionShouldPing(neverPing))
}

func (n *network) pq(url string) driver.Connector {
	connector := must(pq.NewConnector(url))
	connector.Dialer(n)
	return connector
}

func (c *countingConn) Write(data []byte) (int, error) {
	if !c.isWaiting.Swap(true) {
		c.network.roundTrips.Add(1)
		if c.network.isSlow.Load() {
			time.Sleep(slowRoundTrip)
		}
	}
	return c.Conn.Write(data)
}

func (c *countingConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	if count > 0 && c.network.losesResponse.Swap(false) {
		return 0, cmp.Or(c.Close(), io.EOF)
	}
	if count > 0 {
		c.isWaiting.Store(false)
	}
	return count, err
}
