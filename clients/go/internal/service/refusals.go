package service

import (
	"context"
	"encoding/json"
	"sync"
	"time"

	"fencegate.invalid/fencegate/internal/lease"
)

const (
	// Refusals of more tokens in one interval are not reported.
	maxPendingRefusals = 10_000
	reportInterval     = time.Second
	reportTimeout      = 3 * time.Second

	recordRejections = `select fencegate.record_rejections('guard', array_agg($1::text), array_agg(r.fence),
			array_agg(r.reason), array_agg(r.number), array_agg(f.number), array_agg(0::bigint),
			array_agg(r.count))::text
		from json_to_recordset($2::text::json) r (fence text, reason text, number bigint, count bigint)
		left join fencegate.fences f on f.name = r.fence`
)

type refusal struct {
	fence, reason string
	number        int64
}

// refusals reports refused writes for `fencegate status` and the dashboard. The refused transaction cannot:
// it is rolled back.
type refusals struct {
	service *Service

	mu      sync.Mutex
	pending map[refusal]int
}

func newRefusals(service *Service) *refusals {
	return &refusals{service: service, pending: map[refusal]int{}}
}

// ReportRefusal implements [lease.Database].
func (s *Service) ReportRefusal(token lease.Token, reason lease.RefusalReason) {
	s.refusals.add(refusal{token.Fence, reason.Name, token.Number()})
}

func (r *refusals) add(refused refusal) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.pending) == 0 {
		r.service.inBackground(func() {
			Sleep(r.service.open, reportInterval, nil)
			r.report()
		})
	}
	if len(r.pending) < maxPendingRefusals {
		r.pending[refused]++
	}
}

func (r *refusals) report() {
	r.mu.Lock()
	var rows []map[string]any
	for refused, count := range r.pending {
		rows = append(rows, map[string]any{
			"fence": refused.fence, "reason": refused.reason, "number": refused.number, "count": count,
		})
	}
	clear(r.pending)
	r.mu.Unlock()
	if len(rows) == 0 {
		return
	}
	text, err := json.Marshal(rows)
	if err == nil {
		_, err = r.service.pool.Query(context.Background(), reportTimeout, recordRejections,
			DefaultLabel(), string(text))
	}
	if err != nil {
		r.service.logger().Info("refused writes were not reported", "error", err)
	}
}
