//! Turns on the feature `internals` of ringd in builds of the whole workspace, so that they include the simulator. As a
//! dev-dependency of ringd, the feature would make every build of its unit tests compile the library twice.

use ringd as _;
