package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/test/harness/proxy"
)

const (
	checkoutBuyers   = 32
	checkoutStock    = 1_000_000_000 // of each product, so that none sells out
	checkoutWarmUp   = time.Second
	checkoutDuration = 4 * time.Second
)

// checkoutProducts is the size of the catalog.
const checkoutProducts = 10_000

// checkoutLoad is what the buyers of a row order.
type checkoutLoad struct {
	name     string // for --only
	products string
	// cart returns one or two products, in ascending order.
	cart func() []int
}

var checkoutLoads = []checkoutLoad{
	{"many", "1 of 10,000", func() []int { return []int{rand.N(checkoutProducts)} }},
	{"hot", "1 hot", func() []int { return []int{0} }},
	{"cart", "2 hot", func() []int { return []int{0, 1} }},
}

// shop is a cluster that stores stock, orders and jobs.
type shop interface {
	// stock creates the products from 0 to before count.
	stock(ctx context.Context, count int) error
	totals(ctx context.Context) (shopTotals, error)
	// settle finishes the background work that would slow down the next measurement.
	settle(ctx context.Context) error
}

// shopTotals must match the confirmed orders.
type shopTotals struct{ sold, orders, jobs int64 }

// buyer has its own connections, and makes one request at a time.
type buyer interface {
	// buy decrements each product unless its stock is 0, stores an order and enqueues its ID. It returns once a quorum has synced all that.
	buy(ctx context.Context, cart []int, order string, details []byte) error
	close() error
}

// checkoutSystem is one way to buy from a shop.
type checkoutSystem struct {
	name    string
	shop    shop
	servers nodes // whose CPU time is reported; nil for PostgreSQL, which forks its workers
	connect func(ctx context.Context, number int) (buyer, error)
}

// checkoutRun has the state of the checkout command.
type checkoutRun struct {
	options
	systems   []checkoutSystem
	runs      int
	confirmed map[shop]shopTotals
}

// runCheckout compares a transaction that sells items with the same one in PostgreSQL, under the delays of the zones profile.
func runCheckout(ctx context.Context, o options) (err error) {
	loads, err := selectByName(checkoutLoads, func(l checkoutLoad) string { return l.name }, o.onlyRows)
	if err != nil {
		return err
	}
	if o.quick {
		o.rounds = cmp.Or(o.rounds, 1)
	}
	o.rounds = cmp.Or(o.rounds, 3)
	o.duration = cmp.Or(o.duration, checkoutDuration)
	o.distance = &distance{proxy.New()}
	defer o.distance.links.Close()

	pg, err := startPostgres(ctx, o, filepath.Join(o.dir, "postgres"), true /* slowable */)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, pg.close()) }()
	whole, err := startShopCluster(ctx, o, 0 /* shards */)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, whole.close()) }()
	sharded, err := startShopCluster(ctx, o, o.shards)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, sharded.close()) }()

	byDefault, tagged, untagged := kvdShop{whole, ""}, kvdShop{sharded, "{shop}/"}, kvdShop{sharded, ""}
	for _, s := range []shop{pg, byDefault, tagged, untagged} {
		if err := s.stock(ctx, checkoutProducts); err != nil {
			return err
		}
		if err := s.settle(ctx); err != nil {
			return err
		}
	}
	processes := slices.Concat(pg.processes, whole.processes, sharded.processes)
	zonesProfile.apply(o.distance, processes)

	r := &checkoutRun{options: o, confirmed: make(map[shop]shopTotals), systems: []checkoutSystem{
		{"PostgreSQL", pg, nil, pg.connectBuyer},
		{"PostgreSQL, early unlock", pg, nil, pg.connectEarlyUnlocker},
		{"kvd, default layout, Go", byDefault, whole.processes, byDefault.connectBuyer},
		{"kvd, default layout, HTTP", byDefault, whole.processes, byDefault.connectHTTPBuyer},
		{"kvd, sharded, one tag, Go", tagged, sharded.processes, tagged.connectBuyer},
		{"kvd, sharded, HTTP", untagged, sharded.processes, untagged.connectHTTPBuyer},
		{"kvd, sharded, Go", untagged, sharded.processes, untagged.connectBuyer},
	}}
	table := markdownTable{{"products", "system", "orders/s", "ratio (range)", "p50", "p99", "server CPU µs/order", "busiest node"}}
	for _, load := range loads {
		if len(load.cart()) > 1 { // kvd gathers the hot products
			if _, err := r.measure(ctx, r.systems[len(r.systems)-1], load, gatherTime); err != nil {
				return err
			}
		}
		lines, err := r.compare(ctx, load)
		if err != nil {
			return err
		}
		table = append(table, lines...)
	}

	if err := errors.Join(r.checkTotals(ctx), processes.checkSyncsDelayed(), processes.checkRunning(), pg.checkQuorum(ctx)); err != nil {
		return err
	}
	fmt.Print(table.compact())
	return nil
}

// compare interleaves the rounds of the systems, and returns a line for each. Ratios refer to the first system.
func (r *checkoutRun) compare(ctx context.Context, load checkoutLoad) (lines [][]string, err error) {
	samples := make([][]sample, len(r.systems))
	for range r.rounds {
		for i, sys := range r.systems {
			s, err := r.measure(ctx, sys, load, checkoutWarmUp)
			if err != nil {
				return nil, fmt.Errorf("%s with %s products: %w", sys.name, load.products, err)
			}
			r.printProgress("%s, %s products: %.0f orders/s\n", sys.name, load.products, s.OpsPerSecond)
			samples[i] = append(samples[i], s)
		}
	}

	for i, sys := range r.systems {
		ratio := ratioOf(samples[i], samples[0], throughput)
		cpu, busiest := "–", "–"
		if sys.servers != nil {
			cpu = formatNumber(medianBy(samples[i], serverCPU))
			busiest = formatNumber(medianBy(samples[i], busiestCPU))
		}
		lines = append(lines, []string{
			load.products,
			sys.name,
			formatNumber(medianBy(samples[i], throughput)),
			fmt.Sprintf("%s (%s–%s)", formatRatio(ratio.Median), formatRatio(ratio.Min), formatRatio(ratio.Max)),
			formatLatency(medianBy(samples[i], latencyP50)),
			formatLatency(medianBy(samples[i], latencyP99)),
			cpu,
			busiest,
		})
	}
	return lines, nil
}

// measure runs one round, and leaves the shop idle.
func (r *checkoutRun) measure(ctx context.Context, sys checkoutSystem, load checkoutLoad, warmUp time.Duration) (s sample, err error) {
	var buyers []buyer
	defer func() {
		for _, b := range buyers {
			err = errors.Join(err, b.close())
		}
	}()
	for i := range checkoutBuyers {
		b, err := sys.connect(ctx, i)
		if err != nil {
			return s, err
		}
		buyers = append(buyers, b)
	}

	if _, err := r.sell(ctx, sys.shop, buyers, load, warmUp); err != nil {
		return s, err
	}
	var latencies []time.Duration
	window, err := sys.servers.observeCPU(func() (err error) {
		latencies, err = r.sell(ctx, sys.shop, buyers, load, r.duration)
		return err
	})
	if err != nil {
		return s, err
	}
	s.OpsPerSecond = float64(len(latencies)) / window.elapsed.Seconds()
	s.ServerCPU = float64(window.used.Microseconds()) / float64(len(latencies))
	s.BusiestCPU = float64(window.busiest.Microseconds()) / float64(len(latencies))

	slices.Sort(latencies)
	s.Latency.P50 = float64(latencies[len(latencies)/2].Microseconds())
	s.Latency.P99 = float64(latencies[len(latencies)*99/100].Microseconds())
	return s, sys.shop.settle(ctx)
}

// sell returns the latency of each order. It lets the last orders finish, so that every outcome is known. No order may fail.
func (r *checkoutRun) sell(ctx context.Context, s shop, buyers []buyer, load checkoutLoad, duration time.Duration) ([]time.Duration, error) {
	r.runs++
	details := randomValue(valueSize)
	end := time.Now().Add(duration)
	latencies := make([][]time.Duration, len(buyers))
	var group errgroup.Group
	for i, b := range buyers {
		group.Go(func() error {
			for n := 0; n == 0 || time.Now().Before(end); n++ {
				began := time.Now()
				if err := b.buy(ctx, load.cart(), fmt.Sprintf("%03d-%02d-%06d", r.runs, i, n), details); err != nil {
					return err
				}
				latencies[i] = append(latencies[i], time.Since(began))
			}
			return nil
		})
	}
	err := group.Wait()

	all := slices.Concat(latencies...)
	totals := r.confirmed[s]
	totals.sold += int64(len(all) * len(load.cart()))
	totals.orders += int64(len(all))
	totals.jobs += int64(len(all))
	r.confirmed[s] = totals
	return all, err
}

func (r *checkoutRun) checkTotals(ctx context.Context) error {
	for s, want := range r.confirmed {
		got, err := s.totals(ctx)
		if err != nil {
			return err
		}
		if got != want {
			return fmt.Errorf("%T has the totals %+v, but the confirmed orders add up to %+v", s, got, want)
		}
	}
	r.printProgress("the stock, the orders and the jobs of both systems match the confirmed orders\n")
	return nil
}
