package service

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

const (
	takeoverPollInterval = time.Second

	// selectStale returns the 1-based indexes of the stale tokens. It must not renew them: after a restart of
	// Postgres, that needs the external lock. A standby may not have a token yet.
	selectStale = `select coalesce(string_agg(n::text, ' '), '')
		from unnest(string_to_array($1, '/'), string_to_array($2, '/')) with ordinality held (fence, token, n)
		where (fencegate.refusal(fence, sha256(convert_to(token, 'UTF8')))).reason = 'stale'
		  and not pg_is_in_recovery()`
)

// takeovers notices when another client takes the fence of an external lock. Such a lease has no renewals
// that would.
type takeovers struct {
	service *Service

	mu sync.Mutex
	// The goroutine runs while this has entries.
	leases []*lease.Lease
}

// watch polls the token for as long as the lease is held.
func (t *takeovers) watch(l *lease.Lease) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.leases = append(t.leases, l)
	if len(t.leases) == 1 {
		t.service.inBackground(t.run)
	}
}

func (t *takeovers) run() {
	for {
		Sleep(t.service.open, takeoverPollInterval, nil)
		leases := t.held()
		if len(leases) == 0 || t.service.IsClosed() {
			return
		}
		t.poll(leases)
	}
}

func (t *takeovers) held() []*lease.Lease {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.leases = slices.DeleteFunc(t.leases, func(l *lease.Lease) bool { return l.State() != lease.Held })
	return slices.Clone(t.leases)
}

func (t *takeovers) poll(leases []*lease.Lease) {
	var tokens lease.Tokens
	for _, l := range leases {
		tokens = append(tokens, l.Tokens()[0])
	}
	row, err := t.service.pool.QueryOnce(t.service.open, connection.RequestTimeout, selectStale,
		tokens.Lists()...)
	if err != nil {
		return // An outage is no loss: the token has no expiry.
	}
	for _, text := range strings.Fields(row[0]) {
		index, _ := strconv.Atoi(text)
		leases[index-1].Lose("was taken away")
	}
}
