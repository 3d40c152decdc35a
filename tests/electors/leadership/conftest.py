from tests.electors.leadership.support import leaders as leaders
from tests.electors.leadership.support_simulated import service as service
from tests.electors.support_presence import fleet as fleet
