package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/release"
	"github.com/kvd-io/kvd/proto/level"
)

const (
	// podReadyWait lets a restarting pod become ready. Even with podAvailableAfter, it is well below Helm's default
	// timeout of five minutes.
	podReadyWait = time.Minute
	// podAvailableAfter is how long a node must be ready until Kubernetes counts its pod as available: the chart's
	// minReadySeconds (30), plus the period and the timeout of its readiness probe (5 each).
	podAvailableAfter = 40 * time.Second
	// maxPods bounds the requests that a mistyped number causes.
	maxPods = 1000
	// defaultReplicationFactor applies if the policy sets none.
	defaultReplicationFactor = 3
	// resetPolicyHint undoes the temporary policy of startDecommission.
	resetPolicyHint = "run `kvctl policy set --replicas 0`, then `kvctl plan resume`"
)

// rollout is a change to a StatefulSet that is about to be applied. Kubernetes scales down by deleting the highest-numbered
// pods, regardless of the quorums that depend on them, so their replicas have to move first. For a change from five pods to
// three, prepare takes these steps:
//
//  1. Divide the members into the staying pods, kvd-0 to kvd-2, and the surplus ones, kvd-3 and kvd-4.
//  2. With requireReady, wait until the staying pods can tolerate a rolling update.
//  3. Readmit any of kvd-0 to kvd-2 that an earlier scale-down has removed or is still removing.
//  4. Decommission the surplus pods, wait until they have left the cluster, and start over.
type rollout struct {
	statefulSet
	app          *cli.App
	client       *client.Client
	replicas     int // pods after the change
	requireReady bool
	// availableAfter is podAvailableAfter, except in tests.
	availableAfter time.Duration
}

func newKubernetesPrepare(a *cli.App) *cobra.Command {
	r := rollout{app: a, availableAfter: podAvailableAfter}
	cmd := &cobra.Command{
		Use:   "prepare SERVICE REPLICAS",
		Short: "Prepare the cluster for a change to its StatefulSet",
		Long: "Decommission the pods numbered REPLICAS and above, wait until they have left, and readmit lower-numbered pods that\n" +
			"were removed. If the Service has no pods, do nothing. Without access to the cluster, fail if a pod would be removed.\n" +
			"Also fail if the cluster cannot be upgraded one pod at a time, because its feature level is too low.",
		Args: cli.UsageArgs(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			r.statefulSet, err = newStatefulSet(args[0])
			if err != nil {
				return err
			}
			r.replicas, err = strconv.Atoi(args[1])
			if err != nil || r.replicas < 1 || r.replicas > maxPods {
				return cli.Usagef("REPLICAS must be a number from 1 to %d, not %q", maxPods, args[1])
			}

			// Argo CD also runs upgrade hooks before the first installation.
			addrs, err := r.lookup(cmd.Context(), r.service)
			if err != nil || len(addrs) == 0 {
				return err
			}
			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
				r.client = c
				if err := r.checkCanRoll(ctx); err != nil {
					return err
				}
				return r.prepare(ctx)
			})
		},
	}
	cmd.Flags().BoolVar(&r.requireReady, "require-ready", false,
		"watch the pods for "+podAvailableAfter.String()+", and fail if a rolling update would stop one while another is not ready")
	return cmd
}

// checkCanRoll fails below level.Oldest. The first new pod would never become ready next to the old ones, and the update would stall.
// If the cluster map is unavailable, the change may be the repair.
func (r *rollout) checkCanRoll(ctx context.Context) error {
	clusterMap, err := r.client.Admin().ClusterMap(ctx)
	if err != nil || clusterMap.FeatureLevel >= level.Oldest {
		return nil //nolint:nilerr // see above
	}

	var unfinalized error
	for _, node := range clusterMap.Nodes {
		switch {
		case node.FeatureLevel < level.Oldest:
			labels := strings.Split(r.service, ".")
			return fmt.Errorf("node %[1]s predates %[4]s and cannot be upgraded one pod at a time: stop all pods with `kubectl --namespace %[2]s "+
				"delete service/%[3]s statefulset/%[3]s --cascade=foreground`, which keeps their volumes, and run Helm again",
				node.ID, labels[1], labels[0], release.Previous)
		case node.FeatureLevel == level.Oldest:
			unfinalized = fmt.Errorf("the upgrade to %s was never finalized: run `kvctl upgrade finish`, and run Helm again", release.Previous)
		}
	}
	return unfinalized
}

func (r *rollout) prepare(ctx context.Context) error {
	// Check again after each decommission, which takes long enough for a pod to fail or another to join.
	for {
		members, err := r.client.Admin().Members(ctx)
		if err != nil {
			return r.prepareWithoutCluster(ctx, err)
		}
		// An operator can set the same policy as startDecommission, so it cannot be reset automatically.
		policy := members.Policy
		factorLowered := policy.Replicas > 0 && policy.Replicas < defaultReplicationFactor
		if policy.Paused && factorLowered {
			return fmt.Errorf("replica placement is paused with a replication factor of %d, as after an interrupted scale-down: %s "+
				"(only the latter to keep that factor)", policy.Replicas, resetPolicyHint)
		}

		staying, surplus := r.classifyMembers(members.Nodes)
		// Only the last pass is followed by the update.
		readyFor := r.availableAfter
		if len(surplus) > 0 {
			readyFor = 0
		}
		if err := r.awaitReady(ctx, staying, readyFor); err != nil {
			return err
		}
		if len(surplus) == 0 && r.mayHaveSurplus(ctx) { // a pod can join during the wait
			continue
		}
		if err := r.readmitAllExcept(ctx, staying); err != nil {
			return err
		}
		if len(surplus) == 0 {
			return nil
		}
		if err := r.startDecommission(ctx, members, surplus); err != nil {
			return err
		}

		removal := nodeChange{
			change:       client.NodeDecommissioned,
			nodes:        surplus,
			runningState: "leaving",
			isDone:       func(client.Member) bool { return false },
			statusHint:   "'kvctl plan'",
		}
		if err := awaitTask(ctx, r.app, newNodeTask(r.app, r.client, removal)); err != nil {
			return err
		}
	}
}

// mayHaveSurplus reports whether the change deletes the pod of a member, or the members are unknown.
func (r *rollout) mayHaveSurplus(ctx context.Context) bool {
	members, err := r.client.Admin().Members(ctx)
	_, surplus := r.classifyMembers(members.Nodes)
	return err != nil || len(surplus) > 0
}

// classifyMembers returns the ordinals of the members that stay, and the IDs of those whose pods the change deletes. Nodes
// outside the StatefulSet, and wanted pods that are leaving, are in neither list.
func (r *rollout) classifyMembers(members []client.Member) (staying []int, surplus []string) {
	for _, member := range members {
		switch ordinal, ok := r.ordinal(member.ID); {
		case ok && ordinal >= r.replicas:
			surplus = append(surplus, member.ID)
		case ok && member.State != "leaving":
			staying = append(staying, ordinal)
		}
	}
	return staying, surplus
}

// prepareWithoutCluster allows a change that removes no running pod. The change may repair the cluster, or the release
// may have no token for its hooks.
func (r *rollout) prepareWithoutCluster(ctx context.Context, cause error) error {
	staying, err := r.lookupStaying(ctx, cause)
	if err != nil {
		return err
	}

	fmt.Fprintf(r.app.Stderr, "kvctl: no running pod is removed, so continuing without the member list: %v\n", cause)
	if err := r.awaitReady(ctx, staying, r.availableAfter); err != nil {
		return err
	}

	// A surplus pod can start during the wait.
	_, err = r.lookupStaying(ctx, cause)
	return err
}

// lookupStaying returns the ordinals of the pods that should be running. It fails with cause if the change removes a
// running pod, which is an address of the Service that belongs to none of the wanted pods.
func (r *rollout) lookupStaying(ctx context.Context, cause error) (staying []int, _ error) {
	surplus, err := r.lookup(ctx, r.service)
	if err != nil {
		return nil, err
	}

	for ordinal := range r.replicas {
		addrs, err := r.lookup(ctx, r.pod(ordinal)+"."+r.service)
		if err != nil {
			return nil, err
		}
		surplus = slices.DeleteFunc(surplus, func(addr string) bool { return slices.Contains(addrs, addr) })
		// A running pod implies that all lower ordinals should run too. Pods above the highest running one may not exist yet.
		for len(addrs) > 0 && len(staying) <= ordinal {
			staying = append(staying, len(staying))
		}
	}
	if len(surplus) > 0 {
		return nil, fmt.Errorf("cannot decommission the pods from %s up: %w", r.pod(r.replicas), cause)
	}
	return staying, nil
}

// awaitReady waits until all pods but the highest-numbered one have been ready for readyFor without a break.
//
// An update replaces the highest pod first and waits for it, so it can safely repair that one, such as by reverting a bad
// image. Any other pod that is unavailable would be down at the same time. Since version 1.37, Kubernetes even deletes all
// unavailable pods together, including those that are ready but have not been so for minReadySeconds.
func (r *rollout) awaitReady(ctx context.Context, ordinals []int, readyFor time.Duration) error {
	if !r.requireReady || len(ordinals) < 2 {
		return nil
	}
	slices.Sort(ordinals)

	ctx, cancel := context.WithTimeout(ctx, podReadyWait+readyFor)
	defer cancel()
	var readySince time.Time
	err := awaitCondition(ctx, r.app, func(ctx context.Context) error {
		for _, ordinal := range ordinals[:len(ordinals)-1] {
			if err := r.probe(ctx, r.pod(ordinal)+"."+r.service); err != nil {
				readySince = time.Time{}
				return fmt.Errorf("pod %s is not ready (%s)", r.pod(ordinal), cli.LastCause(err.Error()))
			}
		}

		if readySince.IsZero() {
			readySince = time.Now()
		}
		if time.Since(readySince) < readyFor {
			return fmt.Errorf("a pod may have been ready for less than %v", readyFor)
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("%w, and an update would stop another: if this update repairs it, set updates.allowUnready=true", err)
	}
	return nil
}

// readmitAllExcept cancels the removal of the other wanted pods, so that they can rejoin with their retained volumes.
func (r *rollout) readmitAllExcept(ctx context.Context, staying []int) error {
	for ordinal := range r.replicas {
		if slices.Contains(staying, ordinal) {
			continue
		}
		// The cluster rejects a name that it has never seen. Such a pod joins by itself.
		_, err := r.client.Admin().SetNodeState(ctx, client.NodeActive, false /* dryRun */, r.pod(ordinal))
		if err != nil && !errors.Is(err, client.ErrRefused) {
			return err
		}
	}
	return nil
}

// startDecommission marks nodes as leaving. The cluster rejects that if fewer nodes than replicas remain, so the default
// replication factor is lowered for this one request; afterward it follows the number of nodes. An explicit one is kept.
//
// Placement is paused in the same request. Otherwise the cluster could drop the replicas of the nodes that stay, and if this
// process were killed, the next run would mistake the lowered factor for an explicit one.
func (r *rollout) startDecommission(ctx context.Context, members client.Members, nodes []string) (err error) {
	admin := r.client.Admin()
	remaining := len(members.Nodes) - len(nodes)
	belowDefaultFactor := members.Policy.Replicas == 0 && remaining < defaultReplicationFactor
	if belowDefaultFactor && remaining >= r.replicas {
		lower := client.PolicyChange{Replicas: &remaining, Paused: new(true)}
		_, _, lowerErr := admin.SetPolicy(ctx, lower, false /* dryRun */)
		if errors.Is(lowerErr, client.ErrRefused) || errors.Is(lowerErr, client.ErrDenied) {
			return lowerErr // there is nothing to undo
		}

		defer func() {
			if resetErr := r.resetPolicy(context.WithoutCancel(ctx), members.Policy, remaining); resetErr != nil {
				err = errors.Join(err, fmt.Errorf("restore the replication factor (%s): %w", resetPolicyHint, resetErr))
			}
		}()
		if lowerErr != nil {
			return lowerErr
		}
	}

	_, err = admin.SetNodeState(ctx, client.NodeDecommissioned, false /* dryRun */, nodes...)
	return err
}

// resetPolicy undoes what startDecommission has changed in the policy. It keeps a replication factor that an administrator has
// set since, and never pauses placement.
func (r *rollout) resetPolicy(ctx context.Context, before client.Policy, lowered int) error {
	members, err := r.client.Admin().Members(ctx)
	if err != nil {
		return err
	}

	var reset client.PolicyChange
	if factor := members.Policy.Replicas; factor == lowered || factor == 0 {
		reset.Replicas = new(0)
	}
	if !before.Paused {
		reset.Paused = new(false)
	}
	_, _, err = r.client.Admin().SetPolicy(ctx, reset, false /* dryRun */)
	return err
}
