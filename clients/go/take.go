package fencegate

import (
	"context"
	"fmt"
	"regexp"
	"strconv"
	"strings"
)

const (
	maxTokens = 200

	selectState = "select number::text, server_run, generation::text from fencegate.fence_state($1)"
	takeFence   = `select fencegate.take($1, number => nullif($2::text::bigint, 0), over => $3::text::bigint,
		server_run => $4, generation => $5::text::uuid, label => $6, nonce => $7::text::uuid)`
)

var tokenPattern = regexp.MustCompile(`^[1-9][0-9]{0,18}-[0-9a-f]{32}$`)

// Confirm asks another lock service whether the caller still holds its lock, and returns an error if not. The
// number is the lock's own rising one, or zero.
//
// An answer from memory is not enough: with it, a former holder takes the fence from its successor.
type Confirm func(ctx context.Context) (number int64, err error)

// Take runs the work under a lock that the caller holds in another service. From its start, Postgres refuses
// the earlier holders of that lock. Take has to return before the caller unlocks.
//
// The lease has no expiry, and keeping the other lock alive is up to the caller. Take calls confirm again
// only after a refusal of the token.
func (c *Client) Take(ctx context.Context, name string, confirm Confirm, work Work) error {
	if err := checkName(name); err != nil {
		return err
	}
	lease, err := c.obtain(ctx, func(ctx context.Context) (*Lease, error) {
		return c.take(ctx, name, confirm)
	})
	if err != nil {
		return err
	}
	return lease.run(ctx, work)
}

func (c *Client) take(ctx context.Context, name string, confirm Confirm) (*Lease, error) {
	for {
		// The state comes first. If a successor takes the fence after the confirmation, it no longer matches.
		state, err := c.pool.ask(ctx, requestTimeout, selectState, name)
		if err != nil {
			return nil, err
		}
		number, err := confirm(ctx)
		if err != nil {
			return nil, fmt.Errorf("%w: the lock %q was not confirmed: %w", ErrLeaseLost, name, err)
		}
		row, err := c.pool.ask(context.WithoutCancel(ctx), requestTimeout, takeFence,
			name, strconv.FormatInt(number, 10), state[0], state[1], state[2], defaultLabel(), newNonce())
		if err != nil {
			return nil, err
		} else if row[0] != "" {
			lease := c.newLease(own, []string{name}, row)
			lease.confirm = confirm
			return lease, nil
		}
	}
}

// Adopt runs the work under the lease of another process, which it neither renews nor releases. The token is
// that process's [Lease.Token], also one of several locks.
func (c *Client) Adopt(ctx context.Context, name, token string, work Work) error {
	lease, err := c.adopt(adopted, name, token)
	if err != nil {
		return err
	}
	return lease.run(ctx, work)
}

func (c *Client) adopt(origin origin, name, text string) (*Lease, error) {
	if err := checkName(name); err != nil {
		return nil, err
	}
	tokens := strings.Fields(text)
	if len(tokens) == 0 || len(tokens) > maxTokens {
		return nil, ErrMalformedToken
	}
	for _, token := range tokens {
		digits, _, _ := strings.Cut(token, "-")
		if _, err := strconv.ParseInt(digits, 10, 64); err != nil || !tokenPattern.MatchString(token) {
			return nil, ErrMalformedToken
		}
	}
	return c.newLease(origin, []string{name}, []string{strings.Join(tokens, " ")}), nil
}
