package fencegate

import (
	"context"
	"time"

	"fencegate.invalid/fencegate/internal/lease"
)

// Holder is the holder of a lock, as [Client.Holder] has seen it.
type Holder struct {
	// Label is the holder's description of itself.
	Label string
	// Number is the number of the holder's token.
	Number int64
	// LockService is the service that granted the lock, such as "postgres" or "etcd".
	LockService string
	// GrantedAt is when the holder got its token.
	GrantedAt time.Time
	// ExpiresIn is the time until the lock expires, unless it is renewed. It is zero if that is not known.
	ExpiresIn time.Duration
}

// Holder returns who holds the lock, or nil. That can change at any time, so use it only for display.
func (c *Client) Holder(ctx context.Context, name string) (*Holder, error) {
	if err := lease.CheckName(name); err != nil {
		return nil, err
	}
	var holder *Holder
	err := c.service.ScanHolder(ctx, name, &holder)
	return holder, err
}
