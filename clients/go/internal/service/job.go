package service

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"fencegate.invalid/fencegate/internal/connection"
	"fencegate.invalid/fencegate/internal/lease"
)

const (
	// The pauses of a wait for a run elsewhere double from the first to the longest.
	firstJobPause, longestJobPause = 50 * time.Millisecond, time.Second

	selectSkipReason    = "select reason, detail, 'false' from fencegate.skip_reason($1::text)"
	selectSkipReasonFor = `select reason, detail, (reason = 'running' and not exists (
			select from fencegate.fences where name = $1::text and held and scheduled_for = wanted))::text
		from fencegate.scheduled_time($2::text) wanted,
			fencegate.skip_reason($1::text, wanted, backfill => $3::text::boolean)`
)

// Skip says why a job has got no lease: as a word of fencegate.skip_reason, and as a sentence. The reason is
// empty if its lookup has failed.
type Skip struct {
	Reason, Detail string
	// IsBlocked means that the scheduled time is still due, and the holder does not run it.
	IsBlocked bool
}

// AcquireJob returns the lease for a request with Once or ScheduledFor, or else why the job is skipped. With
// WaitForRun, it polls while the job is running elsewhere.
func (s *Service) AcquireJob(ctx context.Context, request *Request) (*lease.Lease, Skip, error) {
	if err := s.refuseSelfWait(ctx, request); err != nil {
		return nil, Skip{}, err
	}
	waiting, cancel := context.WithTimeout(ctx, request.WaitForRun)
	defer cancel()
	single := *request
	single.Wait = 0
	a := newAcquisition(s, &single)
	for pause := firstJobPause; ; pause = min(2*pause, longestJobPause) {
		isLast := waiting.Err() != nil
		if granted, err := s.obtain(ctx, a.outlastOutage); granted != nil || err != nil {
			return granted, Skip{}, err
		}
		skip := s.querySkip(ctx, request)
		mayBeRunning := skip.Reason == "running" || skip.Reason == ""
		if request.WaitForRun == 0 && mayBeRunning && a.mayHoldUnknowingly(ctx) {
			return nil, Skip{}, fmt.Errorf("%w: the job %q has not run here, and the unanswered request may "+
				"still hold its lock: retry the job after its TTL", lease.ErrNoAnswer, request.Fences[0])
		} else if request.WaitForRun == 0 || !mayBeRunning {
			return nil, skip, nil
		}
		if Sleep(waiting, pause, nil); errors.Is(ctx.Err(), context.Canceled) {
			return nil, Skip{}, ctx.Err()
		} else if isLast || ctx.Err() != nil {
			return nil, Skip{}, errors.Join(fmt.Errorf("%w: %s", lease.ErrLockHeld, skip.Detail), ctx.Err())
		}
	}
}

// outlastOutage retries during a restart of Postgres, because the scheduler may not call again for a day. It
// returns no lease and no error if the job is to be skipped.
func (a *acquisition) outlastOutage(ctx context.Context) (*lease.Lease, error) {
	for end := time.Now().Add(a.outageLimit()); ; {
		granted, err := a.tryJob(ctx)
		if errors.Is(err, lease.ErrLockHeld) || lease.SQLState(err) == heldWithoutExpiry {
			return nil, nil
		} else if !lease.IsOutage(err) {
			return granted, err
		}
		Sleep(ctx, min(retryPause, time.Until(end)), nil)
		if ctx.Err() != nil || !time.Now().Before(end) {
			return nil, err
		}
	}
}

// mayHoldUnknowingly reports whether the holder may be an earlier request of this acquisition. A retry does
// not find its own lease after a failover.
func (a *acquisition) mayHoldUnknowingly(ctx context.Context) bool {
	if !a.hasLostAnswer() {
		return false
	}
	var holder struct{ Label string }
	err := a.service.ScanHolder(ctx, a.Fences[0], &holder)
	return err != nil || strings.HasPrefix(a.Label, holder.Label) // The database cuts a long label.
}

func (a *acquisition) tryJob(ctx context.Context) (*lease.Lease, error) {
	if a.ScheduledFor == nil {
		if outer, err := a.service.shareOuter(ctx, a.Request); outer != nil || err != nil {
			return outer, err
		}
	} else if outer, err := a.service.findOuter(ctx, a.Request); err != nil {
		return nil, err
	} else if outer != nil {
		// Only the release stores the time, and that is up to `fencegate run`.
		return nil, fmt.Errorf("fencegate: `fencegate run` has %q for this process: "+
			"pass it --once-for, and call Do instead of OnceFor", a.Fences[0])
	}
	waiting, cancel := a.limitWait(ctx)
	defer cancel()
	granted, _, err := a.poll(waiting, false)
	return granted, err
}

func (s *Service) querySkip(ctx context.Context, request *Request) Skip {
	sql, args := selectSkipReason, []string{request.Fences[0]}
	if request.ScheduledFor != nil {
		sql = selectSkipReasonFor
		args = append(args, *request.ScheduledFor, strconv.FormatBool(request.Backfill))
	}
	row, err := s.acquisitions.Query(ctx, connection.RequestTimeout, sql, args...)
	if err != nil {
		return Skip{Detail: "unknown: " + err.Error()}
	}
	return Skip{row[0], row[1], row[2] == "true"}
}
