package main

import (
	"context"
	"errors"

	"github.com/kvd-io/kvd/cmd/kvctl/bench"
)

const (
	// loadQuota is the size limit of etcd's database. The default of 2 GiB is too small for the load.
	loadQuota   = 16 << 30
	loadKeySize = 24
)

// loadKeys writes each of the keys that --keys asks for once, under the prefix "load/".
func loadKeys(ctx context.Context, o options, sys system) error {
	t, err := sys.connectTarget(false)
	if err != nil {
		return err
	}
	cfg := loadEachOnce(bench.Config{Prefix: "load/", Keys: int(o.keys), KeySize: loadKeySize, ValueSize: bigValueSize})
	res, err := bench.Run(ctx, t, cfg)
	if res.Errors > 0 {
		o.printProgress("load: %d puts failed: %v\n", res.Errors, res.ErrorSamples)
	}
	return errors.Join(err, t.close(), ctx.Err(), sys.nodes().checkRunning())
}
