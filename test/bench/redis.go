package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// redisSettings make each server sync every write. No snapshot or rewrite of the log falls into a measurement, and no replica is
// dropped for lagging. Redis has no setting that makes a write wait for a replica.
var redisSettings = []string{
	"--appendonly", "yes",
	"--appendfsync", "always",
	"--save", "",
	"--auto-aof-rewrite-percentage", "0",
	"--repl-diskless-sync-delay", "0",
	"--client-output-buffer-limit", "replica 0 0 0",
}

// redis is a primary with asynchronous replicas.
type redis struct {
	addr      string // of the primary, for clients and replicas
	processes nodes
}

// startRedis starts Debian's Redis, and waits until the replicas follow the primary.
func startRedis(ctx context.Context, o options, dir string) (*redis, error) {
	addrs, err := o.ports.take(o.nodes)
	if err != nil {
		return nil, err
	}
	primary, err := o.distance.reach(addrs[:1])
	if err != nil {
		return nil, err
	}

	r := &redis{addr: primary[0]}
	primaryHost, primaryPort, _ := net.SplitHostPort(r.addr) // all these addresses are valid
	for i, name := range nodeNames("redis", o.nodes) {
		dataDir := filepath.Join(dir, name)
		if err := os.MkdirAll(dataDir, 0o700); err != nil {
			return nil, err
		}
		host, port, _ := net.SplitHostPort(addrs[i])
		args := append([]string{"--bind", host, "--port", port, "--dir", dataDir}, redisSettings...)
		if i > 0 {
			args = append(args, "--replicaof", primaryHost, primaryPort)
		}
		r.processes = append(r.processes, &node{name: name, binary: "redis-server", args: args, dataDir: dataDir, logFile: dataDir + ".log"})
	}
	if err := r.processes.start(); err != nil {
		return nil, fmt.Errorf("%w: run scripts/tools.sh drain", err)
	}

	ctx, cancel := context.WithTimeout(ctx, readyWait)
	defer cancel()
	if err := r.processes.waitFor(ctx, "the replicas of Redis", r.checkReplicas); err != nil {
		return nil, errors.Join(err, r.processes.kill())
	}
	return r, nil
}

func (r *redis) checkReplicas(ctx context.Context) error {
	info, err := exec.CommandContext(ctx, "redis-cli", "-u", "redis://"+r.addr, "info", "replication").Output()
	if err != nil {
		return fmt.Errorf("redis-cli info: %w", err)
	}
	if online := strings.Count(string(info), "state=online"); online != len(r.processes)-1 {
		return fmt.Errorf("%d of %d replicas of Redis are online", online, len(r.processes)-1)
	}
	return nil
}
