package main

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/test/harness/proxy"
)

// distance delays all connections to some ports equally, whether they come from clients or from nodes.
type distance struct{ links *proxy.Links }

// The two ends of each link of a distance.
const (
	dialingHost   = "dialer"
	listeningHost = "listener"
)

// reach returns the addresses to dial and advertise for ports. A nil distance returns the ports' own addresses.
func (d *distance) reach(ports []string) (addrs []string, err error) {
	if d == nil {
		return ports, nil
	}
	addrs = make([]string, len(ports))
	for i, port := range ports {
		addrs[i], err = d.links.Open(context.Background(), dialingHost, listeningHost, port)
		if err != nil {
			return nil, err
		}
	}
	return addrs, nil
}

func (d *distance) setRoundTrip(roundTrip time.Duration) {
	d.links.Delay(dialingHost, listeningHost, roundTrip/2)
	d.links.Delay(listeningHost, dialingHost, roundTrip/2)
}
