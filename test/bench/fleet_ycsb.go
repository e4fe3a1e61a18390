package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"

	"github.com/magiconair/properties"
	"github.com/pingcap/go-ycsb/pkg/measurement"
	_ "github.com/pingcap/go-ycsb/pkg/workload" // registers the core workload
	"github.com/pingcap/go-ycsb/pkg/ycsb"
	"golang.org/x/sync/errgroup"
)

// ycsbDefaults makes a record one value of 1,000 bytes, so that an update is a plain put.
const ycsbDefaults = "fieldcount=1 fieldlength=1000 requestdistribution=zipfian readproportion=0 updateproportion=0"

// ycsbMixes are the core workloads. As in YCSB, the read-modify-write of F is not atomic.
var ycsbMixes = map[string]string{
	"a": "readproportion=.5 updateproportion=.5",
	"b": "readproportion=.95 updateproportion=.05",
	"c": "readproportion=1",
	"d": "readproportion=.95 insertproportion=.05 requestdistribution=latest",
	"e": "scanproportion=.95 insertproportion=.05 maxscanlength=100",
	"f": "readproportion=.5 readmodifywriteproportion=.5",
}

// ycsbSetup guards the global state that newYCSBWorkload changes.
var ycsbSetup sync.Mutex

func newYCSBWorkload(mix string) (ycsb.Workload, error) {
	settings := fmt.Sprintf("recordcount=%d operationcount=%d %s %s", fleetKeys, fleetKeys, ycsbDefaults, ycsbMixes[mix])
	p, err := properties.LoadString(strings.ReplaceAll(settings, " ", "\n"))
	if err != nil {
		return nil, err
	}

	ycsbSetup.Lock()
	defer ycsbSetup.Unlock()

	// The library prints its settings, which must not end up in the report.
	stdout := os.Stdout
	os.Stdout = os.Stderr
	defer func() { os.Stdout = stdout }()

	measurement.InitMeasure(p)
	return ycsb.GetWorkloadCreator("core").Create(p)
}

// prepareYCSB loads each mix under its own prefix, so that its inserts create new keys.
func prepareYCSB(mix string) prepareFunc {
	prefix := "ycsb-" + mix + "/"
	return func(ctx context.Context, loader fleetClient) (fleetWorkload, error) {
		core, err := newYCSBWorkload(mix)
		if err != nil {
			return nil, err
		}

		var loading errgroup.Group
		loading.SetLimit(fleetLoaders)
		for range fleetKeys {
			loading.Go(func() error {
				return core.DoInsert(core.InitThread(ctx, 0, 1), ycsbBinding{client: loader, prefix: prefix})
			})
		}

		return func(ctx context.Context, c fleetClient) func() error {
			thread := core.InitThread(ctx, 0, 1)
			db := &ycsbBinding{client: c, prefix: prefix}
			return func() error { return core.DoTransaction(thread, db) }
		}, loading.Wait()
	}
}

type ycsbRecord = map[string][]byte

// ycsbBinding implements the methods of ycsb.DB that the core workload calls. That ignores the records that it reads.
type ycsbBinding struct {
	ycsb.DB
	client fleetClient
	prefix string
}

func (b ycsbBinding) Read(ctx context.Context, _, key string, _ []string) (ycsbRecord, error) {
	return nil, b.client.get(ctx, b.prefix+key)
}

func (b ycsbBinding) Scan(ctx context.Context, _, from string, count int, _ []string) ([]ycsbRecord, error) {
	_, err := b.client.scan(ctx, b.prefix, b.prefix+from, count)
	return nil, err
}

func (b ycsbBinding) Update(ctx context.Context, _, key string, record ycsbRecord) error {
	return b.client.put(ctx, b.prefix+key, record["field0"])
}

func (b ycsbBinding) Insert(ctx context.Context, table, key string, record ycsbRecord) error {
	return b.Update(ctx, table, key, record)
}
