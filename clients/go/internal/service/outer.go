package service

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"fencegate.invalid/fencegate/internal/lease"
)

const (
	// leasesVariable has the leases of each `fencegate run` around this process: fence/token/fence/token.
	// The token of a scheduled job is followed by /once/MILLISECONDS.
	leasesVariable = "FENCEGATE_LEASES"
	// outerRenewalTimeout is how long a job waits for `fencegate run` to renew after a restart of Postgres.
	outerRenewalTimeout = 3 * time.Second
	outerRenewalPause   = 100 * time.Millisecond
)

// adoptedGrant is behind a lease that another process renews and releases.
type adoptedGrant struct{ service *Service }

// Adopt returns the lease of another process. It sends no request.
func (s *Service) Adopt(name, text string) (*lease.Lease, error) {
	token, err := lease.ParseToken(name, text)
	if err != nil {
		return nil, err
	}
	return lease.New(lease.Tokens{token}, s, adoptedGrant{s}), nil
}

func (g adoptedGrant) Check(ctx context.Context, l *lease.Lease) error {
	return g.service.check(ctx, l)
}
func (adoptedGrant) Revive(context.Context, *lease.Lease) (bool, error) { return false, nil }
func (adoptedGrant) Release(*lease.Lease, lease.Outcome) error          { return nil }

// outerGrant is behind the lease of `fencegate run`. The goroutines of the job share it, so they take turns.
type outerGrant struct {
	adoptedGrant
	endTurn func()
}

// shareOuter returns the wanted lease if `fencegate run` holds it for this process, which would otherwise
// wait forever. It returns nil if not.
func (s *Service) shareOuter(ctx context.Context, request *Request) (*lease.Lease, error) {
	tokens, err := s.findOuter(ctx, request)
	if tokens == nil {
		return nil, err
	}
	waiting, cancel := request.limitWait(ctx)
	defer cancel()
	endTurn := s.queues.awaitTurn(waiting, tokens[0].Fence)
	if endTurn == nil {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		return nil, fmt.Errorf("%w: another goroutine has %q", lease.ErrLockHeld, tokens[0].Fence)
	}
	shared := lease.New(tokens, s, outerGrant{adoptedGrant{s}, endTurn})
	request.limitHold(shared)
	return shared, nil
}

// findOuter asks the database, because the same name may be a fence in another one.
func (s *Service) findOuter(ctx context.Context, request *Request) (lease.Tokens, error) {
	for parts := strings.Split(os.Getenv(leasesVariable), "/"); len(parts) >= 2; parts = parts[2:] {
		outer, err := s.Adopt(parts[0], parts[1])
		if err != nil || !request.wants(parts[0]) {
			continue
		}
		switch err := s.verify(ctx, outer); {
		case lease.IsFinalRefusal(err):
		case err != nil && !lease.IsRefusal(err):
			return nil, err
		case len(request.Fences) > 1:
			return nil, fmt.Errorf("%w: `fencegate run` has %q for this process: "+
				"call Do for it, and DoAll for the others inside", lease.ErrLockHeld, parts[0])
		case request.Once.Milliseconds() > outerPeriod(parts[2:]):
			return nil, fmt.Errorf("fencegate: `fencegate run` has %q for this process, so only it can "+
				"enforce the period: pass it --once with at least this period, or --once-for", parts[0])
		default:
			return outer.Tokens(), nil
		}
	}
	return nil, nil
}

// outerPeriod returns the milliseconds in which `fencegate run` starts its job at most once, or zero. It
// takes the parts of the variable that follow the token.
func outerPeriod(parts []string) int64 {
	if len(parts) < 2 || parts[0] != "once" {
		return 0
	}
	// A fence named "once" has a token here, which gives zero.
	period, _ := strconv.ParseInt(parts[1], 10, 64)
	return period
}

// Revive waits for `fencegate run` to renew the lease.
func (g outerGrant) Revive(ctx context.Context, l *lease.Lease) (bool, error) {
	for start := time.Now(); ; Sleep(ctx, outerRenewalPause, nil) {
		err := g.service.verify(ctx, l)
		if !lease.ReasonOf(err).IsRenewable || time.Since(start) > outerRenewalTimeout {
			return err == nil, nil
		}
	}
}

func (g outerGrant) Release(*lease.Lease, lease.Outcome) error {
	g.endTurn()
	return nil
}
