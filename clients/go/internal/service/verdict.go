package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

const (
	selectVerdict = `select verdict, reason, detail, lease, current_setting('synchronous_standby_names')
		from fencegate.end_run($1::text, $2::text,
		failed => $3::text::boolean, called_complete => $4::text::boolean, end_writers => $5::text::boolean)`

	lockNotAvailable = "55P03"
)

// runReport is what the client has seen of a job's run.
type runReport struct {
	request                *Request
	failed, calledComplete bool
	// Transactions that have only read are open, and should stay connected.
	hasReaders bool
}

// verdict is a row of fencegate.end_run.
type verdict struct {
	hasSucceeded   bool
	reason, detail string
	// An open transaction puts the release off.
	isHeld bool
}

// EndRun ends a job whose work has returned nil, and returns nil if the verdict is a success. `problem` is
// why the work may not have been done, such as the loss of its lease, or nil.
func (s *Service) EndRun(ctx context.Context, l *lease.Lease, request *Request, problem error) error {
	if _, isOuter := l.Grant().(outerGrant); isOuter { // The verdict is up to `fencegate run`.
		return cmp.Or(problem, l.Release(lease.Unused))
	}
	s.renewer.remove(l)
	defer s.releaser.forget(l)
	report := &runReport{
		request:        request,
		failed:         problem != nil,
		calledComplete: l.IsCompleteCalled(),
		hasReaders:     problem == nil && len(l.OpenTransactions()) > 0,
	}
	v, err := s.awaitVerdict(ctx, l, report)
	if err != nil || v.isHeld {
		s.releaser.putOff(l, pendingRelease{report.outcome(), time.Now().Add(maxReadingTime)})
	}
	switch {
	case err != nil && request.Once > 0: // The period is used either way, so the caller has nothing to retry.
		s.logger().Warn("job got no verdict: its release will be repeated", "lock", l.Name(), "error", err)
		return problem
	case err != nil:
		return errors.Join(fmt.Errorf("%w: retry the job %q, which is skipped if it is done: %w",
			lease.ErrOutcomeUnknown, l.Name(), err), problem)
	case v.hasSucceeded:
		if errors.Is(problem, lease.ErrUncommitted) {
			s.logger().Warn("job completed, but left a transaction open", "lock", l.Name())
		}
		return nil
	case v.reason == "not-completed" || v.reason == "open-transaction":
		return cmp.Or(problem, fmt.Errorf("%w: %s", lease.ErrUncommitted, v.detail))
	}
	return cmp.Or(problem, fmt.Errorf("%w: %s", lease.ErrLost, v.detail))
}

// awaitVerdict repeats its request through an outage, until ctx ends.
func (s *Service) awaitVerdict(ctx context.Context, l *lease.Lease, report *runReport) (verdict, error) {
	for end := time.Now().Add(report.request.outageLimit()); ; {
		v, err := s.requestVerdict(context.WithoutCancel(ctx), l, report)
		if lease.SQLState(err) == objectInUse && report.hasReaders {
			// There is no verdict while a transaction that has written may still commit.
			report.hasReaders = false
			continue
		}
		mayPass := lease.IsOutage(err) || lease.SQLState(err) == lockNotAvailable
		if !mayPass || ctx.Err() != nil || s.IsClosed() || time.Now().After(end) {
			return v, err
		}
		Sleep(ctx, releasePause, nil)
	}
}

func (s *Service) requestVerdict(ctx context.Context, l *lease.Lease, report *runReport) (verdict, error) {
	args := append(l.Tokens().Lists(), strconv.FormatBool(report.failed),
		strconv.FormatBool(report.calledComplete), strconv.FormatBool(!report.hasReaders))
	row, err := s.pool.Query(ctx, connection.RequestTimeout, selectVerdict, args...)
	if err == nil && row[4] != "" {
		// The wait for a standby may have been cancelled. A repeated call waits again.
		row, err = s.pool.QueryDurably(ctx, connection.RequestTimeout, selectVerdict, args...)
	}
	if err != nil {
		return verdict{}, err
	}
	return verdict{row[0] == "succeeded", row[1], row[2], row[3] == "held"}, nil
}

// outcome is for a release, which cannot report the call of complete. A committed call outweighs the failure.
func (r *runReport) outcome() lease.Outcome {
	if r.failed || r.calledComplete {
		return lease.Failed
	}
	return lease.Succeeded
}
