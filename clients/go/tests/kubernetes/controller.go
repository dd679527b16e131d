package main

import (
	"context"
	"errors"

	"fencegate.invalid/fencegate"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
)

// runFenced is the recipe of docs/guide/leader-election.md.
func runFenced(
	ctx context.Context, locks *fencegate.Client, lock *resourcelock.LeaseLock, work fencegate.Work,
) error {
	confirm := func(ctx context.Context) (int64, error) {
		meta := lock.LeaseMeta
		lease, err := lock.Client.Leases(meta.Namespace).Get(ctx, meta.Name, metav1.GetOptions{})
		if err != nil {
			return 0, err
		} else if holder := lease.Spec.HolderIdentity; holder == nil || *holder != lock.Identity() {
			return 0, errors.New("this pod is no longer the leader")
		}
		return 0, nil
	}
	return locks.Take(ctx, lock.LeaseMeta.Name, confirm, work)
}
