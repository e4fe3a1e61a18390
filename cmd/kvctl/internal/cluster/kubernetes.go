package cluster

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/proto/level"
)

const (
	// podHTTPPort is the port of the chart's readiness probe.
	podHTTPPort = "7402"
	// stopWaitEnv limits await-stop.
	stopWaitEnv = "STOP_WAIT_SECONDS"
)

func newKubernetes(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "kubernetes",
		Short: "Run the hooks of the Helm chart",
		Long: "The Helm chart runs these commands in its Jobs and hooks. Only create-secret uses the Kubernetes API. SERVICE is the\n" +
			"DNS name of the headless Service, such as kvd.default.svc for the pods kvd-0, kvd-1 and so on.",
	}
	cli.AddCommands(cmd, newKubernetesCreateSecret(a), newKubernetesPrepare(a), newKubernetesAwaitStop(a), newKubernetesFinalize(a))
	return cmd
}

// statefulSet observes pods through DNS and their readiness probes, which need no credentials.
type statefulSet struct {
	service string
	// lookup resolves host. It returns no addresses and no error if the name does not exist.
	lookup func(ctx context.Context, host string) ([]string, error)
	probe  func(ctx context.Context, host string) error
}

func newStatefulSet(service string) (statefulSet, error) {
	if labels := strings.Split(service, "."); len(labels) < 3 || labels[2] != "svc" {
		return statefulSet{}, cli.Usagef("invalid service name %q: use NAME.NAMESPACE.svc", service)
	}
	return statefulSet{service: service, lookup: lookupPods, probe: probePod}, nil
}

func (s statefulSet) pod(ordinal int) string {
	name, _, _ := strings.Cut(s.service, ".")
	return name + "-" + strconv.Itoa(ordinal)
}

// ordinal returns the number of a node's pod. ok is false if the node runs outside the StatefulSet.
func (s statefulSet) ordinal(node string) (ordinal int, ok bool) {
	suffix := node[strings.LastIndex(node, "-")+1:]
	ordinal, err := strconv.Atoi(suffix)
	return ordinal, err == nil && s.pod(ordinal) == node
}

func lookupPods(ctx context.Context, host string) ([]string, error) {
	// Without StrictErrors, a timeout for one search domain is reported as a name that does not exist.
	resolver := net.Resolver{PreferGo: true, StrictErrors: true}
	addrs, err := resolver.LookupHost(ctx, host)
	if dnsErr, ok := errors.AsType[*net.DNSError](err); ok && dnsErr.IsNotFound {
		return nil, nil
	}
	return addrs, err
}

func probePod(ctx context.Context, host string) error {
	ctx, cancel := context.WithTimeout(ctx, cli.DefaultTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+net.JoinHostPort(host, podHTTPPort)+"/readyz", nil)
	if err != nil {
		return err
	}

	direct := http.Transport{DisableKeepAlives: true}
	resp, err := direct.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return errors.New(resp.Status)
	}
	return nil
}

// awaitCondition polls check until it succeeds or the credentials are rejected. If ctx ends first, it returns the last
// error of a check that ran to completion.
func awaitCondition(ctx context.Context, a *cli.App, check func(context.Context) error) error {
	progress := cli.NewProgress(a.Stderr)
	defer progress.Clear()

	var last error
	for {
		err := check(ctx)
		if err == nil || cli.IsAnyError(err, client.ErrUnauthenticated, client.ErrDenied) {
			return err
		}
		if last == nil || ctx.Err() == nil {
			last = err
		}

		progress.ShowMessage("waiting: " + cli.OneLine(last.Error()))
		if waitForNextPoll(ctx) != nil {
			return last
		}
	}
}

func newKubernetesAwaitStop(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "await-stop",
		Short: "Wait until no quorum depends on this pod",
		Long: "Wait until every shard on the pod has a majority of ready replicas without it. Shards with fewer than three replicas\n" +
			"are ignored. The wait also ends if the Service is deleted. If no node responds at the start, the command fails.\n" +
			"The environment variables POD and NAMESPACE identify the pod. If " + stopWaitEnv + " is set, the command fails\n" +
			"after that many seconds, which leaves the rest of the pod's grace period to the node's shutdown.",
		Args: cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			// Kubernetes does not expand variables in the arguments of a preStop hook.
			pod, namespace := a.Env["POD"], a.Env["NAMESPACE"]
			hyphen := strings.LastIndex(pod, "-")
			if hyphen < 1 || namespace == "" {
				return cli.Usagef("set POD to the pod's name, such as kvd-0, and NAMESPACE to its namespace")
			}

			set, err := newStatefulSet(pod[:hyphen] + "." + namespace + ".svc")
			if err != nil {
				return err
			}
			limit, err := stopWaitLimit(a.Env[stopWaitEnv])
			if err != nil {
				return err
			}
			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
				ctx, cancel := context.WithTimeout(ctx, limit)
				defer cancel()
				return set.awaitStop(ctx, a, c.Admin(), pod)
			})
		},
	}
}

// stopWaitLimit parses the value of stopWaitEnv. Without one, only the kubelet ends the wait.
func stopWaitLimit(value string) (time.Duration, error) {
	if value == "" {
		return math.MaxInt64, nil
	}
	seconds, err := strconv.ParseUint(value, 10, 32)
	if err != nil {
		return 0, cli.Usagef("%s must be a number of seconds, not %q", stopWaitEnv, value)
	}
	return time.Duration(seconds) * time.Second, nil
}

func (s statefulSet) awaitStop(ctx context.Context, a *cli.App, admin *client.Admin, pod string) error {
	// A cluster that has never formed has no quorum to protect.
	if _, err := admin.ClusterMap(ctx); err != nil {
		return err
	}

	return awaitCondition(ctx, a, func(ctx context.Context) error {
		// When the release is uninstalled, the other pods will not return.
		if addrs, err := s.lookup(ctx, s.service); err == nil && len(addrs) == 0 {
			return nil
		}

		clusterMap, err := admin.ClusterMap(ctx)
		if err != nil {
			return err
		}
		status, err := admin.Status(ctx)
		if err != nil {
			return err
		}
		return checkQuorumsWithout(pod, clusterMap, status.Nodes)
	})
}

// checkQuorumsWithout returns an error if a shard needs the node for a majority of ready voters.
func checkQuorumsWithout(node string, clusterMap *client.Map, nodes []client.NodeStatus) error {
	metaShard := client.MapShard{Replicas: clusterMap.MetaReplicas}
	for _, shard := range append([]client.MapShard{metaShard}, clusterMap.Shards...) {
		// With fewer than three voters, no amount of waiting makes a stop safe.
		if len(shard.Replicas) < 3 || !slices.Contains(shard.Replicas, node) {
			continue
		}

		ready := 0
		for _, other := range nodes {
			isOtherVoter := other.ID != node && slices.Contains(shard.Replicas, other.ID)
			isReady := other.Alive && other.NotReady == ""
			if isOtherVoter && isReady {
				ready++
			}
		}
		if 2*ready <= len(shard.Replicas) {
			return fmt.Errorf("without %s, %s has %d of %d replicas ready", node, shardText(shard.ID), ready, len(shard.Replicas))
		}
	}
	return nil
}

func newKubernetesFinalize(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "finalize",
		Short: "Wait for a rolling upgrade, then finalize it (irreversible)",
		Long:  "Wait until all nodes are ready and support the feature level of this kvctl, then run 'kvctl upgrade finish'.",
		Args:  cli.UsageArgs(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClientUntilDone(cmd, func(ctx context.Context, c *client.Client) error {
				return awaitCondition(ctx, a, func(ctx context.Context) error {
					return finalizeIfRolledOut(ctx, c.Admin())
				})
			})
		},
	}
}

func finalizeIfRolledOut(ctx context.Context, admin *client.Admin) error {
	health, err := admin.Health(ctx)
	if err != nil {
		return err
	}

	switch upgrade := newUpgradeJSON(health.Status); {
	case upgrade.Level >= level.Newest:
		return nil
	case upgrade.Next != level.Newest:
		return errors.New("some nodes run another release")
	case !health.Healthy:
		return errors.New(strings.Join(health.Problems, "; "))
	}
	_, err = admin.FinishUpgrade(ctx)
	return err
}
