package consul

import (
	"cmp"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/server/gateway/consul/probe"
)

// aliasTarget names the service whose status an alias check copies. Without an ID it is the machine.
type aliasTarget struct{ Machine, ID string }

// statusFrom returns the status of an alias check, and a text that explains it.
func (a aliasTarget) statusFrom(health map[aliasTarget]probe.Status) (status probe.Status, output string) {
	status = worseStatus(probe.Passing, cmp.Or(health[aliasTarget{Machine: a.Machine}], probe.Passing))
	if a.ID == "" {
		return status, fmt.Sprintf("node %s is %s", a.Machine, status)
	}
	its, ok := health[a]
	if !ok {
		return probe.Critical, fmt.Sprintf("service %s is not registered on %s", a.ID, a.Machine)
	}
	status = worseStatus(status, its)
	return status, fmt.Sprintf("service %s on %s is %s", a.ID, a.Machine, status)
}

// updateAlias saves the new status of an alias check.
func (k *checkRunner) updateAlias(l *directoryCheck, c *checkState, status probe.Status, output string) {
	k.mu.Lock()
	c.dueTime = time.Now().Add(minInterval)
	k.mu.Unlock()
	if login, ok := k.authorize(l, c); ok {
		k.saveStatus(login, l, status, output)
	}
}

// worstStatuses returns the worst status among the checks of each service, and of each machine.
func (d *directory) worstStatuses() map[aliasTarget]probe.Status {
	d.mu.Lock()
	defer d.mu.Unlock()

	statuses := make(map[aliasTarget]probe.Status)
	for machine, services := range d.services.byMachine {
		for id := range services {
			statuses[aliasTarget{machine, id}] = probe.Passing
		}
	}

	for machine, checks := range d.checks.byMachine {
		for _, l := range checks {
			if l.id == "" && l.Alias != nil { // it may copy a service on this machine, and would then depend on itself
				continue
			}
			target := aliasTarget{machine, l.id}
			statuses[target] = worseStatus(statuses[target], l.currentStatus())
		}
	}
	return statuses
}
