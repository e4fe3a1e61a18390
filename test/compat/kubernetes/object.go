package main

import "strconv"

// objectsPath is the path of the ConfigMaps that the checks use.
const objectsPath = "/api/v1/namespaces/default/configmaps"

// object is a ConfigMap.
type object struct {
	Metadata metadata          `json:"metadata"`
	Data     map[string]string `json:"data,omitempty"`
}

type metadata struct {
	Name            string            `json:"name,omitempty"`
	ResourceVersion string            `json:"resourceVersion,omitempty"`
	Continue        string            `json:"continue,omitempty"`
	Labels          map[string]string `json:"labels,omitempty"`
}

// version returns the resource version as a number, or -1 if there is none.
func (m metadata) version() int64 {
	v, err := strconv.ParseInt(m.ResourceVersion, 10, 64)
	if err != nil {
		return -1
	}
	return v
}

type list struct {
	Metadata metadata `json:"metadata"`
	Items    []object `json:"items"`
}

// versions returns the version of each object that a worker created, by name.
func (l list) versions() map[string]int64 {
	versions := map[string]int64{}
	for _, o := range l.Items {
		if _, isOurs := o.Metadata.Labels[workerLabel]; isOurs {
			versions[o.Metadata.Name] = o.Metadata.version()
		}
	}
	return versions
}
