package service

// What the schemas of older releases lack, and what the client does without it:
//
//	up to  lacks                    the client
//	0.1.2  skip_reason              gives no reason for a skip
//	0.1.3  complete, has_succeeded  takes a clean release for a success
//	0.1.3  backfill                 sends it only if it is true
//	0.1.4  exactly_once             sends it only if it is true
//	0.1.4  end_run                  releases, and reads what was stored
//	0.1.6  end_run for Once         takes a clean release for a success

import (
	"context"
	"errors"
	"fmt"

	"fencegate.invalid/fencegate/internal/lease"
)

const (
	undefinedFunction = "42883"

	// requireVerdictForOnce fails with undefinedFunction if end_run cannot judge a lease of Once. It names a
	// function that came with the same release.
	requireVerdictForOnce = " where 'fencegate.has_written'::regproc is not null"
)

// flagArgument is left out unless it is true, because an older schema does not have it.
func flagArgument(name string, isSet bool) string {
	if isSet {
		return ", " + name + " => true"
	}
	return ""
}

// endRunOnOldSchema does without end_run. The schema of 0.1.3 also lacks complete and has_succeeded.
func (s *Service) endRunOnOldSchema(ctx context.Context, l *lease.Lease, report *runReport) (verdict, error) {
	isScheduled := report.request.ScheduledFor != nil
	v := verdict{reason: "lease-lost", detail: "ended before a success was stored"}
	err := s.releaser.sendTwice(l, report.outcome(), report.failed)
	if lease.SQLState(err) == objectInUse {
		v.isHeld, err = report.hasReaders, nil
		if !report.hasReaders {
			v.reason, v.detail, report.failed = "open-transaction", "left a transaction open", true
			err = s.releaser.sendTwice(l, lease.Failed, true)
		} else if isScheduled && report.outcome() == lease.Succeeded {
			// The lease may expire before the readers end, and the run would be repeated.
			_, err = s.call(ctx, "complete", l)
		}
	}
	isLost := errors.Is(err, lease.ErrLost) || lease.IsRefusal(err)
	if err != nil && !isLost && lease.SQLState(err) != undefinedFunction {
		return v, err
	} else if report.calledComplete && !isLost {
		v.reason, v.detail = "not-completed", "called complete, but that transaction did not commit"
	}
	v.detail = fmt.Sprintf("the job %q %s", l.Name(), v.detail)
	if isScheduled {
		if v.hasSucceeded, err = s.call(ctx, "has_succeeded", l); lease.SQLState(err) != undefinedFunction {
			return v, err
		}
	}
	v.hasSucceeded = !isLost && report.outcome() == lease.Succeeded
	return v, nil
}
