// All forwarding tests again, without socket descriptors, as on Windows.

import "../../fixtures/without-descriptors.mjs";
import "../forwarding.test.mjs";
import "./forwarding-frameworks.test.mjs";
import "./forwarding-load-balancer.test.mjs";
import "./forwarding-stalled-client.test.mjs";
