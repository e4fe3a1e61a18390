package mirror

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// undoTimeout bounds the attempt to undo a change of a cluster's mode.
const undoTimeout = 30 * time.Second

// demotion is one promotion's change of the source's mode. The source records the attempt, and applies each step only if no other
// promotion conflicts with it (see shard/access/switchover.go).
type demotion struct {
	source, target *client.Client
	successor      string // cluster ID of the target
	attempt        uint64
}

func newDemotion(ctx context.Context, source, target *client.Client) (*demotion, error) {
	targetMap, err := target.Admin().ClusterMap(ctx)
	if err != nil {
		return nil, fmt.Errorf("query the target: %w", err)
	}

	return &demotion{
		source:    source,
		target:    target,
		successor: targetMap.ClusterID,
		attempt:   rand.Uint64(),
	}, nil
}

// send takes a step of the switchover. It returns ErrConflict if the source rejects the step.
func (d *demotion) send(ctx context.Context, step kvdpb.SwitchoverChange_Step) (client.AccessChanged, error) {
	change := &kvdpb.SwitchoverChange{Step: step, Successor: d.successor, Attempt: d.attempt}
	changed, err := d.source.Admin().ChangeSwitchover(ctx, change)
	if errors.Is(err, client.ErrRefused) {
		err = fmt.Errorf("%w: %w", ErrConflict, err)
	}
	return changed, err
}

// run demotes the source, calls catchUp, and commits the demotion. After a failure, it undoes the demotion.
func (d *demotion) run(ctx context.Context, catchUp func() error) error {
	err := d.begin(ctx)
	if isRejection(err) {
		return err
	}

	if err == nil {
		err = catchUp()
	}
	if err == nil {
		// This fails if another promotion has given up meanwhile, and allowed writes to the source again.
		_, err = d.send(ctx, kvdpb.SwitchoverChange_STEP_COMMIT)
	}
	if err == nil {
		return nil
	}

	if undoErr := d.undo(ctx); undoErr != nil {
		// The error must not match the reasons of undoErr, which are not why the promotion failed.
		return fmt.Errorf("%w; %s", err, undoErr.Error())
	}
	return err
}

// begin makes the source read-only, and fails if one of its nodes may still accept writes.
func (d *demotion) begin(ctx context.Context) error {
	changed, err := d.send(ctx, kvdpb.SwitchoverChange_STEP_BEGIN)
	if isRejection(err) {
		return fmt.Errorf("the source was left unchanged: %w", err)
	}
	if err != nil {
		return fmt.Errorf("make the source read-only: %w", err)
	}

	for _, l := range changed.Late {
		if len(l.Shards) > 0 {
			return fmt.Errorf("%w: source node %s may still accept writes (%s)", client.ErrUnavailable, l.Node, l.Why)
		}
	}
	return nil
}

// confirm checks that a promoted target may accept writes. It returns ErrPromoted if the source does, because an administrator
// has made it writable.
func (d *demotion) confirm(ctx context.Context) error {
	readOnly, err := d.isReadOnly(ctx)
	if err != nil {
		return err
	}
	if !readOnly {
		return fmt.Errorf("the other cluster also accepts writes; retry once it is read-only: %w", ErrPromoted)
	}

	_, err = d.send(ctx, kvdpb.SwitchoverChange_STEP_CONFIRM)
	return err
}

// undo returns the source to its previous mode, unless another call has made it read-only or may have promoted the target. It
// returns nil if the source accepts writes.
//
// A promotion that takes the source for lost does not contact it. So undo checks the target before and after its write.
func (d *demotion) undo(ctx context.Context) error {
	const nextStep = "unless 'kvctl mirror status' shows a promotion on any standby, run 'kvctl auth read-only off' on the source"
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancel()

	if err := checkNotPromoted(ctx, d.target); err != nil {
		return fmt.Errorf("the source is still read-only (%w): %s", err, nextStep)
	}
	_, err := d.send(ctx, kvdpb.SwitchoverChange_STEP_ABORT)
	if errors.Is(err, ErrConflict) {
		return errors.New("the source stays read-only, because a promotion of this standby has been committed: retry to finish it")
	}
	readOnly := false
	if err == nil {
		readOnly, err = d.isReadOnly(ctx)
	}
	if readOnly {
		return fmt.Errorf("the source stays read-only, because this attempt did not close it: %s", nextStep)
	}

	// The requests may have used up the timeout, and a failed abort may have been applied.
	ctx, cancelCheck := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancelCheck()
	raceErr := checkNotPromoted(ctx, d.target)
	switch {
	case raceErr == nil && err != nil:
		return fmt.Errorf("the source may still be read-only (%w): %s", err, nextStep)
	case raceErr == nil:
		return nil
	}

	ctx, cancelDemotion := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancelDemotion()
	if err := d.begin(ctx); err != nil {
		return fmt.Errorf("both clusters may accept writes (%w; %w): run 'kvctl auth read-only on' on the source", raceErr, err)
	}
	return fmt.Errorf("the source is read-only again (%w), but may have accepted writes that the target lacks: %s",
		raceErr, nextStep)
}

func (d *demotion) isReadOnly(ctx context.Context) (bool, error) {
	me, err := d.source.Admin().WhoAmI(ctx)
	if err != nil {
		return false, fmt.Errorf("query the source: %w", err)
	}
	return me.ReadOnly, nil
}

// checkNotPromoted returns an error if the target is promoted or cannot be queried.
func checkNotPromoted(ctx context.Context, target *client.Client) error {
	c, _, err := readCursor(ctx, target, CursorKey)
	if err != nil {
		return fmt.Errorf("query the target: %w", err)
	}
	if c.State == StatePromoted {
		return errors.New("a concurrent request has promoted the target")
	}
	return nil
}
