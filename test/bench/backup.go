package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// backupClients is how many clients put keys, first without backups and then during them.
	backupClients = 256
	// backupPutTime is how long each of the two measurements takes.
	backupPutTime      = 60 * time.Second
	quickBackupPutTime = 5 * time.Second
)

// restorable is a system that can be backed up and restored, in the way that its users do it.
type restorable interface {
	system
	backUp(ctx context.Context, to string) error
	// startFromBackup starts a new cluster with its data below dir, and returns it once it serves the data of the
	// backup.
	startFromBackup(ctx context.Context, o options, from, dir string) (system, error)
}

// runBackup measures a backup of many keys, its restore, and puts during backups. --keys reduces the number of keys.
func runBackup(ctx context.Context, o options) error {
	o.etcdQuota = loadQuota
	o.keys = min(o.keys, millionKeys)
	if o.quick {
		o.keys = min(o.keys, hotKeyCount)
	}
	t := markdownTable{{"system", "backup", "MB/s", "stored", "restored, until it serves", "p99 of puts", "beside backups", "puts/s", "beside backups"}}
	for _, kind := range o.systemsOrDefault(etcdName, kvdName) {
		line, err := backupSystem(ctx, o, kind)
		if err != nil {
			return fmt.Errorf("%s: %w", kind, err)
		}
		t = append(t, line)
	}
	fmt.Printf("\n%s keys of %d + %d bytes; %d clients that put\n\n", formatNumber(float64(o.keys)), loadKeySize, bigValueSize, backupClients)
	return t.print(os.Stdout)
}

func backupSystem(ctx context.Context, o options, kind string) (line []string, err error) {
	dir := filepath.Join(o.dir, kind+"-backup")
	created, err := newSystem(kind, o, dir, o.shards)
	if err != nil {
		return nil, err
	}
	sys := created.(restorable)
	defer func() { err = errors.Join(err, sys.nodes().kill(), o.removeUnlessKept(dir)) }()

	if err := launch(ctx, sys, time.Second); err != nil {
		return nil, err
	}
	if err := loadKeys(ctx, o, sys); err != nil {
		return nil, err
	}
	if _, err := waitIdle(ctx, sys); err != nil {
		return nil, err
	}

	backupDir := filepath.Join(o.dir, kind+"-saved")
	defer func() { err = errors.Join(err, o.removeUnlessKept(backupDir)) }()
	began := time.Now()
	if err := sys.backUp(ctx, backupDir); err != nil {
		return nil, err
	}
	elapsed := time.Since(began)
	stored, err := diskUse(backupDir)
	if err != nil {
		return nil, err
	}
	o.printProgress("  %s: saved in %s\n", kind, elapsed.Round(time.Millisecond))

	withoutBackups, err := putWhile(ctx, o, sys, func(context.Context, int) error { return nil })
	if err != nil {
		return nil, err
	}
	duringBackups, err := putWhile(ctx, o, sys, func(ctx context.Context, n int) error {
		to := fmt.Sprintf("%s-%d", backupDir, n)
		return errors.Join(sys.backUp(ctx, to), os.RemoveAll(to))
	})
	if err != nil {
		return nil, err
	}
	if err := sys.nodes().kill(); err != nil { // the restored cluster must not share the machine
		return nil, err
	}

	restoredDir := filepath.Join(o.dir, kind+"-restored")
	began = time.Now()
	restoredSystem, err := sys.startFromBackup(ctx, o, backupDir, restoredDir)
	restoreTime := time.Since(began)
	if restoredSystem != nil {
		err = errors.Join(err, restoredSystem.nodes().kill())
	}
	err = errors.Join(err, o.removeUnlessKept(restoredDir))
	if err != nil {
		return nil, err
	}

	bytes := float64(o.keys * (loadKeySize + bigValueSize))
	return []string{
		kind, formatSeconds(elapsed), fmt.Sprintf("%.0f", bytes/1e6/elapsed.Seconds()), formatMiB(stored), formatSeconds(restoreTime),
		formatLatency(withoutBackups.Latency.P99), formatLatency(duringBackups.Latency.P99),
		formatNumber(withoutBackups.OpsPerSecond), formatNumber(duringBackups.OpsPerSecond),
	}, nil
}

func formatSeconds(d time.Duration) string { return fmt.Sprintf("%.1f s", d.Seconds()) }

// putWhile measures puts while it calls the function `do` again and again. It calls `do` at least once, and waits for
// the last call to return.
func putWhile(ctx context.Context, o options, sys system, do func(ctx context.Context, n int) error) (res bench.Result, err error) {
	t, err := sys.connectTarget(false)
	if err != nil {
		return res, err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	cfg := bench.Config{
		Operation: bench.Put,
		Clients:   backupClients,
		Duration:  backupPutTime,
		Prefix:    "load/",
		Keys:      int(o.keys),
		KeySize:   loadKeySize,
		ValueSize: bigValueSize,
	}
	if o.quick {
		cfg.Duration = quickBackupPutTime
	}

	loadEnded, done := make(chan struct{}), make(chan error, 1)
	go func() {
		for n := 0; ; n++ {
			err := do(ctx, n)
			select {
			case <-loadEnded:
			case <-time.After(time.Second): // pause between two backups
				if err == nil {
					continue
				}
			}
			done <- err
			return
		}
	}()

	res, err = bench.Run(ctx, t, cfg)
	close(loadEnded)
	return res, errors.Join(err, <-done, ctx.Err(), sys.nodes().checkRunning())
}

// runTool runs a binary from the same directory as sibling.
func runTool(ctx context.Context, sibling, name string, args ...string) error {
	out, err := exec.CommandContext(ctx, filepath.Join(filepath.Dir(sibling), name), args...).CombinedOutput() //nolint:gosec // our own binary
	if err != nil {
		return fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, bytes.TrimSpace(out))
	}
	return nil
}

func (k *kvd) backUp(ctx context.Context, to string) error {
	return runTool(ctx, k.processes[0].binary, "kvctl", "--endpoints", strings.Join(k.endpoints, ","), "backup", "create", to)
}

// startFromBackup starts a new cluster with its data below dir, and returns it once it serves the data of the backup.
func (k *kvd) startFromBackup(ctx context.Context, o options, from, dir string) (system, error) {
	next, err := newKvd(o, dir, o.shards)
	if err != nil {
		return nil, err
	}
	if err := next.processes.start(); err != nil {
		return next, err
	}

	starting, cancel := context.WithTimeout(ctx, readyWait)
	defer cancel()
	err = next.processes.waitFor(starting, kvdName, func(ctx context.Context) error { // launch would write keys, but a restore needs an empty cluster
		for _, addr := range next.httpAddrs {
			if err := readyz(ctx, addr); err != nil {
				return err
			}
		}
		return nil
	})

	if err == nil {
		err = runTool(ctx, o.kvdBinary, "kvctl", "--endpoints", strings.Join(next.endpoints, ","), "backup", "restore", from)
	}
	if err == nil {
		err = next.ready(ctx)
	}
	return next, err
}

// backUp does the same as `etcdctl snapshot save`.
func (e *etcd) backUp(ctx context.Context, to string) (err error) {
	t, err := e.connect(1, e.endpoints[:1])
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.close()) }()

	if err := os.MkdirAll(to, 0o700); err != nil {
		return err
	}
	stream, err := t.clients[0].SnapshotWithVersion(ctx)
	if err != nil {
		return err
	}
	defer stream.Snapshot.Close()

	file, err := os.Create(filepath.Join(to, "snapshot.db"))
	if err != nil {
		return err
	}
	_, err = io.Copy(file, stream.Snapshot)
	return errors.Join(err, file.Sync(), file.Close())
}

func (e *etcd) startFromBackup(ctx context.Context, o options, from, dir string) (system, error) {
	next, err := newEtcd(o, dir)
	if err != nil {
		return nil, err
	}
	for _, n := range next.processes {
		args := []string{"snapshot", "restore", filepath.Join(from, "snapshot.db")}
		for i, flag := range n.args {
			switch flag {
			case "--name", "--data-dir", "--initial-advertise-peer-urls", "--initial-cluster", "--initial-cluster-token":
				args = append(args, flag, n.args[i+1])
			}
		}
		if err := runTool(ctx, o.etcdBinary, "etcdutl", args...); err != nil {
			return next, err
		}
	}
	return next, launch(ctx, next, 0)
}
